"""What changes of policies do to open connections. The suite needs root."""
