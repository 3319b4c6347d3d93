_target_: signsgd.SignSGD
lr: 0.01
weight_decay: 0.1
