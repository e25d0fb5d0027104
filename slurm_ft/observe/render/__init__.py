"""Draws a run: the report page, the dashboard, figures and `top`."""
