"""The scenarios. Each is a module with a function `run`, and starts and ends with a healthy cluster without volumes."""

SCENARIOS = [
    "install",
    "snapshots",
    "growth",
    "restore-chain",
    "metad-restarts",
    "rolling-update",
    "node-death",
    "metad-restore",
    "many-claims",
]
# restore-chain needs a driver that flattens clones, because a chain of clones ends after eight.
DEFAULT = [name for name in SCENARIOS if name != "restore-chain"]
