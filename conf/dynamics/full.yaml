# All statistics. Suits updates that take much longer than a pass over the probe set, as in full-batch training.
defaults:
  - "off"

norms: 1
noise: 1
line: 5
curvature: 10
blocks: 50
sharpness: 100
spectrum: 100
singular_values: 5
on_event: [line]
