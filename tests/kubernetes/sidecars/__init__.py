"""Stand-ins for the CSI sidecars and the snapshot controller, which use the real API server."""
