"""`ikadactl why --send`, with real Envoys in two zones."""
