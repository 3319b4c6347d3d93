# No control: the full-batch run itself, for sweeps over controls.
