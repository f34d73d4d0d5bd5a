"""The scenarios. Each is a module with a function `run`, and starts and ends with a healthy cluster without volumes."""

SCENARIOS = [
    "install",
    "security",
    "snapshots",
    "growth",
    "restore-chain",
    "metad-restarts",
    "rolling-update",
    "node-death",
    "metad-restore",
    "many-claims",
    "lost-identity",
    "key-rotation",
    "enable-security",
]
