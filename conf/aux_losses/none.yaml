# No auxiliary losses. Add one with +aux_losses.NAME._target_=my_code.ZLoss
