# @package logging
# Write TensorBoard events to tensorboard/ in the run folder.
tensorboard: true
