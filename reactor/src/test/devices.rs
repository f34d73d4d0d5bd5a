//! Tests of both kernel drivers on loop block devices: exclusive opening, writes and discards.

use super::*;
use std::path::PathBuf;
use std::process::Command;

const RW: OpenFile = OpenFile {
    exclusive: true,
    writable: true,
    direct: true,
    create_bytes: None,
};

/// A loop device backed by a temporary file. It is detached on drop.
struct Loop {
    path: PathBuf,
    _folder: tempfile::TempDir,
}

impl Loop {
    fn new(bytes: u64) -> Self {
        let binary = std::env::current_exe().unwrap();
        let folder = tempfile::tempdir_in(binary.parent().unwrap()).unwrap();
        let file = folder.path().join("image");
        std::fs::File::create(&file)
            .unwrap()
            .set_len(bytes)
            .unwrap();
        let made = Command::new("losetup")
            .args(["--find", "--show"])
            .arg(&file)
            .output()
            .unwrap();
        assert!(
            made.status.success(),
            "cannot create a loop device: {made:?}"
        );
        Self {
            path: String::from_utf8(made.stdout).unwrap().trim().into(),
            _folder: folder,
        }
    }

    /// Returns the kernel's count, which does not include requests to write zeroes.
    fn discarded_bytes(&self) -> u64 {
        let folder = std::path::Path::new("/sys/block").join(self.path.file_name().unwrap());
        let counts = std::fs::read_to_string(folder.join("stat")).unwrap();
        let sectors = counts.split_whitespace().nth(13).unwrap();
        sectors.parse::<u64>().unwrap() * 512
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        let done = Command::new("losetup")
            .arg("--detach")
            .arg(&self.path)
            .status();
        assert!(done.is_ok_and(|status| status.success()));
    }
}

fn write_discard_read(bench: &mut Bench, file: Handle, device: &Loop) {
    let bytes = pattern(128 * 1024, 5);
    let (from, durable) = (bench.buf(&bytes), true);
    let write = Op::Write {
        file,
        offset_bytes: 64 * 1024,
        from,
        durable,
    };
    assert_eq!(bench.run(write).1, Ok(Done::Bytes(128 * 1024)));
    let (offset_bytes, len_bytes) = (64 * 1024, 64 * 1024);
    let before = device.discarded_bytes();
    let discarded = bench
        .run(Op::Discard {
            file,
            offset_bytes,
            len_bytes,
        })
        .1;
    assert_eq!(discarded, Ok(Done::Nothing));
    assert_eq!(device.discarded_bytes() - before, len_bytes);
    assert_eq!(bench.run(Op::Flush { file }).1, Ok(Done::Nothing));
    let into = bench.window(64 * 1024, |_| {});
    let (op, result) = bench.run(Op::Read {
        file,
        offset_bytes: 128 * 1024,
        into,
    });
    assert_eq!(result, Ok(Done::Bytes(64 * 1024)));
    let Op::Read { into, .. } = op else {
        panic!("{op:?}")
    };
    assert!(into.bytes() == &bytes[64 * 1024..]);
    let from = bench.buf(&bytes[..4096]);
    let past = Op::Write {
        file,
        offset_bytes: 1 << 20,
        from,
        durable: false,
    };
    assert_eq!(bench.run(past).1, Err(Errno::NO_SPACE));
}

pub(crate) fn through_a_block_device(kind: DriverKind, after_open: fn(&mut Bench, Handle)) {
    let mut bench = Bench::new(kind);
    let device = Loop::new(1 << 20);
    let (file, info) = bench.io.open(&device.path, RW).unwrap();
    assert_eq!(
        (info.kind, info.size_bytes),
        (FileKind::BlockDevice, 1 << 20)
    );
    assert!(info.direct && info.volatile_cache && info.can_discard);
    after_open(&mut bench, file);
    let mut other = Bench::new(kind);
    let message = other.io.open(&device.path, RW).unwrap_err().to_string();
    assert!(
        message.contains("mounted, or another process has it"),
        "{message}"
    );

    write_discard_read(&mut bench, file, &device);
    // Closing the device releases the exclusive claim.
    bench.run(Op::close(file)).1.unwrap();
    let (file, _) = other.io.open(&device.path, RW).unwrap();
    other.run(Op::close(file)).1.unwrap();
}

mod as_root {
    use super::*;

    on_both_drivers!(
        #[ignore = "needs root"]
        a_block_device_is_claimed_written_discarded_and_released,
    );

    fn a_block_device_is_claimed_written_discarded_and_released(kind: DriverKind) {
        through_a_block_device(kind, |_, _| {});
    }
}
