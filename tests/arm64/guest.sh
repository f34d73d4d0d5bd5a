# shellcheck shell=bash
# Builds an arm64 guest and runs checks.sh in it. Source it after tests/arm64/debian_unpack.sh.

debian_kernel() { # debian_kernel PAGE_KIB: prints the folder of the unpacked kernel
    local -A packages=([4]=linux-image-6.12-cloud-arm64 [16]=linux-image-6.12-arm64-16k)
    local kernel=${arm64_cache:?}/${packages[$1]} image
    if [ ! -d "$kernel" ]; then
        update_private_apt >&2
        image=$(dependencies linux-image "${packages[$1]}:arm64")
        unpack_packages "$kernel" "$image" >&2
    fi
    echo "$kernel"
}

# Copies a module and its dependencies, and lists them in the order for loading. Built-in modules have no file.
add_module() { # add_module KERNEL ROOT NAME
    local file needed needs
    file=$(find "$1" -name "${3//[-_]/[-_]}.ko.xz")
    [ -n "$file" ] && [ ! -e "$2/modules/$3" ] || return 0
    needs=$(PATH=$PATH:/usr/sbin modinfo --field depends "$file")
    for needed in ${needs//,/ }; do add_module "$1" "$2" "$needed"; done
    xz -dc "$file" > "$2/modules/$3"
    echo "$3" >> "$2/modules/order"
}

make_initramfs() { # make_initramfs FILE KERNEL PROGRAMS USERLAND
    local root=$1.root module
    mkdir -p "$root"/{bin,dev,lib,modules,proc,run,sys,tmp,usr/lib,work,tests/arm64}
    cp -a "$4"/lib/{aarch64-linux-gnu,ld-linux-aarch64.so.1} "$root/lib"
    cp -a "$4/usr/lib/aarch64-linux-gnu" "$root/usr/lib"
    cp "$4"/{bin/busybox,usr/bin/fio,usr/bin/xxhsum} "$3"/{metad,storaged,clientd,ubsctl} "$root/bin"
    cp tests/lib.sh "$root/tests"
    cp tests/arm64/checks.sh "$root/tests/arm64"
    cp tests/arm64/guest_init.sh "$root/init"
    : > "$root/modules/order"
    for module in virtio_pci virtio_blk crc32c_generic ext4 ublk_drv; do add_module "$2" "$root" $module; done
    (cd "$root" && find . | cpio --quiet --create --format newc --owner 0:0) > "$1"
    rm -r "$root"
}

make_disk() { # make_disk FILE: it has two clusters that release 0.4 stored on x86-64
    local root=$1.root state
    mkdir "$root"
    tar -xJf tests/stored/0.4/cluster.tar.xz -C "$root" killed stopped
    for state in killed stopped; do cp "tests/stored/0.4/$state" "$root/$state/digests"; done
    truncate --size 2G "$1"
    PATH=$PATH:/usr/sbin mke2fs -q -t ext4 -b 4096 -d "$root" "$1"
    rm -r "$root"
}

run_guest() { # run_guest OUT KERNEL PAGE_KIB
    local out=$1 processor=neoverse-n1
    # crc-fast has a separate routine for processors with SHA3, so one guest gets such a processor.
    [ "$3" != 4 ] || processor=max,sve=off,pauth=off
    # With `norandmaps`, the kernel loads position-independent programs at two thirds of an address space of 48 or 47
    # bits. That excludes the kernel, BusyBox and shared libraries from the log of instructions.
    local program_addresses=0xaaaaaaaa0000+0x10000000,0x555555550000+0x10000000
    timeout --foreground 1800 qemu-system-aarch64 -machine virt -cpu $processor -smp 2 -m 2G \
        -nodefaults -display none -serial stdio -no-reboot \
        -d in_asm -dfilter $program_addresses -D "$out/instructions.log" \
        -kernel "$2"/boot/vmlinuz-* -initrd "$out/initramfs" \
        -append "console=ttyAMA0 quiet panic=-1 norandmaps page_kib=$3" \
        -drive "file=$out/disk,format=raw,if=virtio,cache=unsafe" < /dev/null | tee "$out/console.log"
    grep -q '^guest: passed' "$out/console.log" || { echo "arm64: the guest failed; see $out/console.log" >&2; return 1; }
}

# The emulator logs a block of instructions when it is about to execute it for the first time.
check_instructions() { # check_instructions LOG
    local instruction
    for instruction in crc32cx pmull aese; do
        grep -qw $instruction "$1" || { echo "arm64: no program has executed $instruction; see $1" >&2; return 1; }
        echo "arm64: the programs have executed the instruction $instruction"
    done
}
