//! Tests of both kernel drivers on files: opening, exclusive access, reads, writes and discards.

use super::*;
use std::path::PathBuf;

on_both_drivers!(
    written_data_is_read_back_after_reopening,
    reads_past_the_end_are_short,
    concurrent_file_ops_each_transfer_their_own_bytes,
    a_discarded_range_of_a_file_frees_its_space,
    an_exclusive_file_is_refused_to_a_second_owner_until_it_is_closed,
    open_errors_name_the_failed_step,
);

const RW: OpenFile = OpenFile {
    exclusive: true,
    writable: true,
    direct: true,
    create_bytes: None,
};

/// Creates a directory next to the test binary, because the default temporary directory may be on a
/// tmpfs.
pub(crate) fn folder() -> tempfile::TempDir {
    let binary = std::env::current_exe().unwrap();
    tempfile::tempdir_in(binary.parent().unwrap()).unwrap()
}

pub(crate) fn create(
    bench: &mut Bench,
    folder: &tempfile::TempDir,
    bytes: u64,
) -> (Handle, PathBuf) {
    let path = folder.path().join("backing");
    let how = OpenFile {
        create_bytes: Some(bytes),
        ..RW
    };
    let (file, info) = bench.io.open(&path, how).unwrap();
    assert_eq!((info.kind, info.size_bytes), (FileKind::File, bytes));
    assert!(info.volatile_cache);
    (file, path)
}

pub(crate) fn read(bench: &mut Bench, file: Handle, offset_bytes: u64, len: usize) -> Vec<u8> {
    let into = bench.window(len, |bytes| bytes.fill(0xee));
    let (op, result) = bench.run(Op::Read {
        file,
        offset_bytes,
        into,
    });
    let (Op::Read { into, .. }, Ok(Done::Bytes(count))) = (op, result) else {
        panic!("read failed")
    };
    into.bytes()[..count as usize].to_vec()
}

pub(crate) fn write(
    bench: &mut Bench,
    file: Handle,
    offset_bytes: u64,
    bytes: &[u8],
    durable: bool,
) {
    let from = bench.buf(bytes);
    let result = bench
        .run(Op::Write {
            file,
            offset_bytes,
            from,
            durable,
        })
        .1;
    assert_eq!(result, Ok(Done::Bytes(u32::try_from(bytes.len()).unwrap())));
}

fn written_data_is_read_back_after_reopening(kind: DriverKind) {
    let folder = folder();
    let mut bench = Bench::new(kind);
    let (file, path) = create(&mut bench, &folder, 1 << 20);
    std::fs::OpenOptions::new()
        .write(true)
        .open(&path)
        .and_then(|f| f.set_len(2 << 20))
        .unwrap();
    assert_eq!(bench.io.size_bytes(file), Ok(2 << 20));
    let (small, large) = (pattern(4096, 1), pattern(128 * 1024, 2));
    write(&mut bench, file, 8192, &small, false);
    write(&mut bench, file, 256 * 1024, &large, true);
    assert_eq!(bench.run(Op::Flush { file }).1, Ok(Done::Nothing));
    bench.run(Op::close(file)).1.unwrap();

    let (file, info) = bench
        .io
        .open(
            &path,
            OpenFile {
                writable: false,
                exclusive: false, // the kernel may hold the lock a little longer
                ..RW
            },
        )
        .unwrap();
    assert_eq!(info.size_bytes, 2 << 20);
    assert!(read(&mut bench, file, 8192, 4096) == small);
    assert!(read(&mut bench, file, 256 * 1024, 128 * 1024) == large);
    assert!(read(&mut bench, file, 0, 4096).iter().all(|b| *b == 0));
}

fn reads_past_the_end_are_short(kind: DriverKind) {
    let folder = folder();
    let mut bench = Bench::new(kind);
    let path = folder.path().join("odd");
    std::fs::write(&path, pattern(10_000, 3)).unwrap();
    let (file, info) = bench.io.open(&path, RW).unwrap();
    assert_eq!(info.size_bytes, 10_000);
    assert!(read(&mut bench, file, 0, 16 * 1024) == pattern(10_000, 3));
    assert!(read(&mut bench, file, 12_288, 4096).is_empty());
    let (file, _) = {
        bench.run(Op::close(file)).1.unwrap();
        bench
            .io
            .open(
                &path,
                OpenFile {
                    direct: false,
                    ..RW
                },
            )
            .unwrap()
    };
    assert!(read(&mut bench, file, 0, 16 * 1024) == pattern(10_000, 3));
}

fn concurrent_file_ops_each_transfer_their_own_bytes(kind: DriverKind) {
    let folder = folder();
    let mut bench = Bench::new(kind);
    let (file, _) = create(&mut bench, &folder, 1 << 20);
    for i in 0..16u64 {
        let from = bench.buf(&pattern(4096, usize::try_from(i).unwrap()));
        bench.io.submit(
            token(i),
            Op::Write {
                file,
                offset_bytes: i * 4096,
                from,
                durable: i % 2 == 0,
            },
        );
    }
    for i in 0..16 {
        assert_eq!(bench.result(i).1, Ok(Done::Bytes(4096)));
    }
    for i in 0..16u64 {
        let into = bench.window(4096, |_| {});
        bench.io.submit(
            token(i),
            Op::Read {
                file,
                offset_bytes: i * 4096,
                into,
            },
        );
    }
    for i in 0..16 {
        let (op, result) = bench.result(i);
        assert_eq!(result, Ok(Done::Bytes(4096)));
        let Op::Read { into, .. } = op else {
            panic!("{op:?}")
        };
        assert!(
            into.bytes() == pattern(4096, usize::try_from(i).unwrap()),
            "block {i}"
        );
    }
}

fn a_discarded_range_of_a_file_frees_its_space(kind: DriverKind) {
    use std::os::unix::fs::MetadataExt;
    let folder = folder();
    let mut bench = Bench::new(kind);
    let (file, path) = create(&mut bench, &folder, 1 << 20);
    write(&mut bench, file, 0, &pattern(128 * 1024, 4), true);
    let before = std::fs::metadata(&path).unwrap().blocks();
    let discard = Op::Discard {
        file,
        offset_bytes: 0,
        len_bytes: 512 * 1024,
    };
    assert_eq!(bench.run(discard).1, Ok(Done::Nothing));
    assert_eq!(before - std::fs::metadata(&path).unwrap().blocks(), 1024);
    assert_eq!(std::fs::metadata(&path).unwrap().len(), 1 << 20);
}

fn an_exclusive_file_is_refused_to_a_second_owner_until_it_is_closed(kind: DriverKind) {
    let folder = folder();
    let mut bench = Bench::new(kind);
    let (file, path) = create(&mut bench, &folder, 8192);
    let mut other = Bench::new(kind);
    let message = other.io.open(&path, RW).unwrap_err().to_string();
    assert!(
        message.contains("another process has it open") && message.contains("backing"),
        "{message}"
    );
    bench.run(Op::close(file)).1.unwrap();
    let (_, info) = other.io.open(&path, RW).unwrap();
    assert!(info.can_discard);
    drop(other);
    // Dropping the driver released the lock immediately, before the kernel tore down the ring.
    bench.io.open(&path, RW).unwrap();
}

fn open_errors_name_the_failed_step(kind: DriverKind) {
    let folder = folder();
    let mut bench = Bench::new(kind);
    let missing = folder.path().join("missing");
    let message = bench.io.open(&missing, RW).unwrap_err().to_string();
    assert!(
        message.starts_with("open ") && message.contains("No such file"),
        "{message}"
    );
    let how = OpenFile {
        writable: false,
        ..RW
    };
    let message = bench.io.open(folder.path(), how).unwrap_err().to_string();
    assert!(message.starts_with("use as a backing"), "{message}");
    let how = OpenFile {
        create_bytes: Some(1 << 60),
        ..RW
    };
    let message = bench.io.open(&missing, how).unwrap_err().to_string();
    assert!(
        message.starts_with("allocate 1152921504606846976 bytes for"),
        "{message}"
    );
    assert!(!missing.exists());
}
