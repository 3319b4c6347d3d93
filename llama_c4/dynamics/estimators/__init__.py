"""Estimators of sharpness, curvature, gradient noise and spectra."""
