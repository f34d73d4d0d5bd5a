#!/usr/bin/env bash
# Writes the man pages of all programs to DIRECTORY/man1 and DIRECTORY/man8. The programs must be in PATH.
set -euo pipefail
man=${1:?pages.sh DIRECTORY}
mkdir -p "$man"/man{1,8}

about() { # about PROGRAM [VERB]: the first paragraph of its help
    "$@" --help | sed '/^$/,$d' | paste -s -d' '
}
page() { # page SECTION PROGRAM [VERB]: reads additional sections from standard input
    local section=$1 version name
    shift
    name=$(IFS=-; echo "$*")
    version=$("$1" --version)
    help2man --no-info --section="$section" --name="$(about "$@")" --version-string="${version#* }" --include=- \
        --output="$man/man$section/$name.$section" "$*"
    # `whatis` needs a page name without spaces, and so does the title.
    sed -i -e "s/^\.TH [^\"]* /.TH ${name^^} /" -e "/^\.SH NAME/{n;s/^$* /$name /}" "$man/man$section/$name.$section"
}

for program in metad storaged clientd; do
    page 8 $program << END
[files]
.TP
.I /etc/ublkstor/$program.toml
The configuration file. \fB$program \-\-config\fR FILE \fB\-\-print\-config\fR shows all keys.
.TP
.I /var/lib/ublkstor/$program
The persistent state. If it is lost, the daemon loses its identity in the cluster.

[signals]
SIGTERM and SIGINT stop the daemon cleanly.

[exit status]
0 stopped on request; 1 cannot start or continue; 2 invalid command line or configuration;
134 an internal check failed, and a restart is safe.

[see also]
.BR ubsctl (1),
.BR metad (8),
.BR storaged (8),
.BR clientd (8)
.PP
The package ublkstor\-tools installs the manual in
.IR /usr/share/doc/ublkstor\-tools/docs .
There,
.I reference/configuration.md
describes every key, and
.I operating/troubleshooting.md
explains what to do after a failure.
END
done

for name in ubs-bench.1 ubs-verify.1 ubs-rescue.8; do
    program=${name%.*} section=${name#*.}
    verbs=$($program --help | sed -n '/^Commands:/,/^$/s/^  \([a-z-]\+\) .*/\1/p' | grep -vx help)
    {
        echo "[see also]"
        printf ".BR $program\\-%s ($section)\n" $verbs
    } | page "$section" $program
    for verb in $verbs; do
        printf '[see also]\n.BR %s (%s)\n' "$program" "$section" | page "$section" "$program" "$verb"
    done
done

ubsctl man "$man/man1"
# A synopsis can have more alternatives than fit into a line, and groff cannot justify a line without spaces.
sed -i '/^\.SH SYNOPSIS/{s/$/\n.ad l/;n;s/|/|\\:/g}' "$man"/man1/ubsctl*.1
