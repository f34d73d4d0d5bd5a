"""Turns the maintainer scripts in deploy/debian into RPM scriptlets.

A scriptlet translates RPM's argument, the number of versions that remain installed, into those of dpkg. The commands
for users and units replace debhelper's. RPM has no purge, so that part of a script never runs.
"""

from pathlib import Path

DEBIAN = Path(__file__).resolve().parents[1] / "debian"
INSTALL_ARGUMENTS = 'if [ "$1" = 1 ]; then set -- install; else set -- upgrade previous; fi'
CONFIGURE_ARGUMENTS = 'if [ "$1" = 1 ]; then set -- configure; else set -- configure previous; fi'
REMOVE_ARGUMENTS = 'if [ "$1" = 0 ]; then set -- remove; else set -- upgrade; fi'
SECTIONS = {
    "preinst": ("%pre", INSTALL_ARGUMENTS),
    "postinst": ("%post", CONFIGURE_ARGUMENTS),
    "prerm": ("%preun", REMOVE_ARGUMENTS),
    "postrm": ("%postun", REMOVE_ARGUMENTS),
}
RELOAD = 'if [ -d /run/systemd/system ]; then systemctl daemon-reload || echo "run: systemctl daemon-reload" >&2; fi'


def system_commands(root: Path) -> dict[str, list[str]]:
    """As on Debian, no unit is enabled, an upgrade stops none, and a removal stops all."""
    commands: dict[str, list[str]] = {script: [] for script in SECTIONS}
    commands["postinst"] += [f"systemd-sysusers {file.name}" for file in root.glob("usr/lib/sysusers.d/*")]
    units = sorted(file.name for file in root.glob("usr/lib/systemd/system/*.service") if "@" not in file.name)
    if units:
        commands["postinst"].append(RELOAD)
        commands["postrm"].append(RELOAD)
    for unit in units:
        commands["prerm"] += [
            'if [ "$1" = remove ]; then',
            f"    if [ -d /run/systemd/system ]; then systemctl stop {unit}; fi",
            f"    if command -v systemctl > /dev/null; then systemctl --no-reload disable {unit}; fi",
            "fi",
        ]
    return commands


def scriptlets(package: str, root: Path) -> list[str]:
    """Returns the sections of the spec file for a package whose files are in `root`."""
    sections = []
    for script, commands in system_commands(root).items():
        source = DEBIAN / f"{package}.{script}"
        if not source.exists() and not commands:
            continue
        text = source.read_text() if source.exists() else "set -e\n#DEBHELPER#\n"
        text = text.removeprefix("#!/bin/sh\n").replace("#DEBHELPER#", "\n".join(commands))
        sections += [*SECTIONS[script], text.replace("deb-systemd-invoke", "systemctl").replace("%", "%%")]
    return sections
