# No callbacks. Add one with +callbacks.NAME._target_=my_code.MyCallback
