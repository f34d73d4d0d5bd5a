//! Tests the export of a volume that a client is writing to. The image must have the writes from before the export
//! started, and no later ones.

use super::cluster::{Cluster, MIB, expect, pattern};
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Connects to an NBD export with the fixed newstyle handshake and `NBD_OPT_EXPORT_NAME`.
fn connect(socket: &str, name: &str) -> UnixStream {
    let mut nbd = UnixStream::connect(socket).unwrap();
    nbd.set_read_timeout(Some(Duration::from_secs(120)))
        .unwrap();
    nbd.read_exact(&mut [0; 18]).unwrap();
    let length = u32::try_from(name.len()).unwrap().to_be_bytes();
    nbd.write_all(
        &[
            b"\0\0\0\x03IHAVEOPT\0\0\0\x01",
            &length[..],
            name.as_bytes(),
        ]
        .concat(),
    )
    .unwrap();
    nbd.read_exact(&mut [0; 10]).unwrap();
    nbd
}

/// Sends `NBD_CMD_WRITE` and waits for its success.
fn write(nbd: &mut UnixStream, offset: usize, data: &[u8]) {
    let (header, cookie) = (b"\x25\x60\x95\x13\0\0\0\x01", [0; 8]);
    let offset = (offset as u64).to_be_bytes();
    let length = u32::try_from(data.len()).unwrap().to_be_bytes();
    nbd.write_all(&[header, &cookie[..], &offset, &length, data].concat())
        .unwrap();
    let mut reply = [0; 16];
    nbd.read_exact(&mut reply).unwrap();
    assert_eq!(reply[4..8], [0; 4]);
}

#[test]
fn an_export_has_the_writes_before_its_start_and_none_after_it() {
    let cluster = Cluster::start_with("--storageds 3 --store-bytes 256MiB");
    let mut image = pattern(1, 16 * MIB);
    cluster.import("vm", &image);
    let uri = cluster.ok("volume attach vm --on dev --via nbd --wait");
    let mut nbd = connect(uri.trim().split_once("socket=").unwrap().1, "vm");
    write(&mut nbd, 14 * MIB, &[2; 4096]);
    image[14 * MIB..][..4096].fill(2);

    // The full pipe holds the export back long before it reads the last MiB.
    let mut export = cluster.spawn("volume export vm --to -");
    export
        .stdout
        .as_mut()
        .unwrap()
        .read_exact(&mut [0])
        .unwrap();
    write(&mut nbd, 15 * MIB, &[3; 4096]);
    let output = export.wait_with_output().unwrap();
    expect(&output, 0, "");
    assert!(output.stdout == image[1..]);

    image[15 * MIB..][..4096].fill(3);
    assert!(cluster.content("vm") == image);
    assert_eq!(cluster.names("snapshot"), [""; 0]);
    drop(nbd);
}
