"""Views of a run: status, report, logs, dashboards and metrics. They write nothing but a cache of the event log."""
