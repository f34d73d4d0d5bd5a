# shellcheck shell=sh
# Damages the disks of stopped servers. docs/internals/formats.md describes their layout.
. tests/drills/words.sh

garble() { # garble DISK OFFSET BYTES
    head -c "$3" /dev/urandom | dd of="$1" bs=64k seek="$2" oflag=seek_bytes conv=notrunc,fsync status=none
}
offsets_of() { LC_ALL=C grep -aboF "$2" "$1" | cut -d: -f1; } # offsets_of DISK TEXT
superblock_field() { od -An -j "$2" -N "$3" -t "u$3" "$1" | tr -d ' '; } # superblock_field DISK OFFSET BYTES

# import_marked VOLUME [OPTION...]: like `import_random`, but `corrupt_marked` can find the block at 1 MiB.
import_marked() {
    head -c 4M /dev/urandom > "$work/$1.img"
    printf 'the marked block of %s.' "$1" | dd of="$work/$1.img" bs=1M seek=1 conv=notrunc status=none
    ubsctl volume import "$@" --from "$work/$1.img" --raw --shard 4MiB --sector-size 4096
}
corrupt_marked() { # corrupt_marked VOLUME DISK
    _offset=$(offsets_of "$2" "the marked block of $1.")
    garble "$2" "${_offset:?$2 lacks the marked block}" 512
}
locate() { # locate VOLUME: sets $server and $disk to those of its first replica
    server=$(volume_field "$1" server)
    disk=$(disk_of "$(replica_on "$server" "$1")")
}
write_block() { # write_block VOLUME OFFSET FILE
    _uri=$(ubsctl volume attach "$1" --on dev --via nbd --wait --timeout 300)
    qemu-io -f raw -c "write -q -s $3 $2 4k" -c flush "$_uri"
    ubsctl volume detach "$1" --wait --timeout 300
}
