"""The fault matrix. Each row is a test that causes a real fault on real processes.

A row waits until `ikadactl check` and the shipped alerts in a real Prometheus report that fault and
nothing else. It then follows their advice, and waits until they report nothing.

The rows of a module share their processes. `-k IkadaNodeDown` selects the rows that raise an alert
or a finding, and `--sandboxes=6` runs the modules side by side.
"""
