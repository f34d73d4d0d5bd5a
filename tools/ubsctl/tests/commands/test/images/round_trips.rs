//! Tests that a disk image that is imported as a volume and then exported is unchanged.

use super::cluster::{Cluster, MIB, allocated_bytes, expect, pattern, read_at};
use rustix::fs::{SeekFrom, seek};
use std::fs::File;
use std::os::unix::fs::FileExt as _;

#[test]
fn a_file_is_padded_to_whole_blocks_and_its_zeroes_become_holes() {
    let cluster = Cluster::start();
    let mut image = pattern(1, 9 * MIB + 100);
    image[MIB..8 * MIB].fill(0);
    std::fs::write(cluster.path("in.raw"), &image).unwrap();
    let imported = cluster.json("volume import vm --from in.raw --replicas 2 --label os=linux");
    assert_eq!(imported["kind"], "VolumeImport");
    assert_eq!(imported["imageBytes"], 9 * MIB + 100);
    assert_eq!(imported["sizeBytes"], 9 * MIB + 4096);
    assert_eq!(imported["dataBytes"], 2 * MIB + 4096);
    let shown = cluster.json("volume show vm");
    assert_eq!(shown["replicas"], 2);
    assert_eq!(shown["labels"]["os"], "linux");

    let exported = cluster.json("volume export vm --to out.raw");
    assert_eq!(exported["kind"], "VolumeExport");
    assert_eq!(exported["dataBytes"], 2 * MIB + 4096);
    image.resize(9 * MIB + 4096, 0);
    assert!(std::fs::read(cluster.path("out.raw")).unwrap() == image);
    assert!(allocated_bytes(&File::open(cluster.path("out.raw")).unwrap()) < 3 << 20);
    cluster.assert_only(&["vm"]);
}

#[test]
fn pipes_small_images_and_long_names_work() {
    let cluster = Cluster::start();
    let name = "n".repeat(63);
    let mut image = pattern(2, 300_001);
    let exact = format!("volume import {name} --from - --size 300001");
    expect(&cluster.run_with_input(&exact, &image), 0, "minimum size");
    let short = "volume import short --from /dev/stdin --size 70MiB --allow-short-input";
    expect(
        &cluster.run_with_input(short, &image),
        0,
        "not a multiple of 512",
    );
    image.resize(4 * MIB, 0);
    assert!(cluster.content(&name) == image);
    let named_stdout = cluster.run(&format!("volume export {name} --to /dev/stdout -o json"));
    assert!(named_stdout.stdout == image);
    image.resize(70 * MIB, 0);
    assert!(cluster.content("short") == image);
    cluster.assert_only(&[&name, "short"]);
}

#[test]
fn snapshots_views_and_clones_can_be_exported() {
    let cluster = Cluster::start();
    let image = pattern(3, 4 * MIB);
    cluster.import("vm", &image);
    cluster.ok("snapshot create vm@monday");
    cluster.ok("snapshot view vm@monday view");
    cluster.ok("snapshot clone vm@monday clone --wait");
    for source in ["vm@monday", "view", "clone"] {
        assert!(cluster.content(source) == image, "{source}");
    }
    assert_eq!(cluster.names("snapshot"), ["vm@monday"]);
}

#[test]
fn a_sparse_tebibyte_costs_only_its_data() {
    const TIB: u64 = 1 << 40;
    const EXTENT: usize = 128 << 10;
    // Each extent takes a metadata page, and a store has one page for 8 MiB of its size.
    const EXTENTS: u64 = 800;
    let cluster = Cluster::start_with("--storageds 1 --store-bytes 11GiB --no-clientd");
    cluster.ok("cluster limits --overcommit-percent 10000");
    let input = File::create_new(cluster.path("in.raw")).unwrap();
    // The first extent begins the image and the last one ends it.
    let offset = |i: u64| i * (TIB - EXTENT as u64) / (EXTENTS - 1) / 4096 * 4096;
    for i in 0..EXTENTS {
        input.write_all_at(&pattern(i, EXTENT), offset(i)).unwrap();
    }
    let imported = cluster.json("volume import big --from in.raw --replicas 1");
    assert_eq!(imported["dataBytes"], 100 * MIB);
    let exported = cluster.json("volume export big --to out.raw");
    assert_eq!(exported["dataBytes"], 100 * MIB);

    let output = File::open(cluster.path("out.raw")).unwrap();
    assert_eq!(output.metadata().unwrap().len(), TIB);
    assert!(allocated_bytes(&output) < 110 << 20);
    let mut position = 0;
    for i in 0..EXTENTS {
        assert_eq!(seek(&output, SeekFrom::Data(position)), Ok(offset(i)));
        assert!(
            read_at(&output, offset(i), EXTENT) == pattern(i, EXTENT),
            "extent {i}"
        );
        position = offset(i) + EXTENT as u64;
    }
}

#[test]
fn the_partition_table_chooses_the_sector_size_unless_it_is_given() {
    let cluster = Cluster::start();
    let mut image = pattern(5, 4 * MIB);
    assert_eq!(cluster.import("plain", &image)["sectorSize"], 4096);
    image[512..520].copy_from_slice(b"EFI PART");
    std::fs::write(cluster.path("gpt.raw"), &image).unwrap();
    let output = cluster.run("volume import gpt --from gpt.raw");
    expect(
        &output,
        0,
        "using 512-byte sectors, because the image contains a GPT",
    );
    assert_eq!(cluster.json("volume show gpt")["sectorSize"], 512);
    assert_eq!(
        cluster.json("volume export gpt --to out.raw")["sectorSize"],
        512
    );
    assert!(std::fs::read(cluster.path("out.raw")).unwrap() == image);
    let given = cluster.json("volume import given --from gpt.raw --sector-size 4096");
    assert_eq!(given["sectorSize"], 4096);
}

#[test]
fn a_redirected_file_needs_no_size_and_a_displaced_backup_gpt_is_reported() {
    let cluster = Cluster::start();
    for (name, length, options, displaced) in [
        ("exact", 4 * MIB, "", false),
        ("rounded", 4 * MIB + 512, "", true),
        ("larger", 4 * MIB, "--size 8MiB", true),
    ] {
        let mut image = pattern(6, length);
        image[512..520].copy_from_slice(b"EFI PART");
        std::fs::write(cluster.path("in.raw"), &image).unwrap();
        let mut import = cluster.command(&format!("volume import {name} --from - {options}"));
        let output = import
            .stdin(File::open(cluster.path("in.raw")).unwrap())
            .output()
            .unwrap();
        expect(&output, 0, "");
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert_eq!(stderr.contains("backup GPT"), displaced, "{stderr}");
        assert!(cluster.content(name).starts_with(&image));
    }
}
