//! `ubsctl snapshot import`: applies a full or incremental stream from `snapshot export` to a block device or an image
//! file.

mod base;
pub(crate) mod target_name;

use super::stream::{Frame, Header, StreamReader};
use crate::failure::Failure;
use crate::output::{Format, or_dash, print_detail, size};
use rustix::fs::{FallocateFlags, fallocate};
use serde_json::json;
use shardmap::units::BLOCK_BYTES;
use std::fs::{File, OpenOptions};
use std::io::{BufReader, Read, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

/// How many bytes at the start of a device must be zero for it to count as blank.
const BLANK_CHECK_BYTES: usize = 1 << 20;
/// The size of each write of zeroes if the target does not support punching holes.
const ZERO_BYTES: usize = 1 << 20;

pub(super) fn run(from: &Path, to: &Path, overwrite: bool, format: Format) -> Result<(), Failure> {
    refuse_same_file(from, to)?;
    let input: Box<dyn Read> = if from == Path::new("-") {
        Box::new(std::io::stdin().lock())
    } else {
        let file = File::open(from).map_err(|e| cannot("open", from, &e))?;
        Box::new(BufReader::with_capacity(1 << 20, file))
    };
    let (mut source, begin) = StreamReader::new(input)?;
    // `Target::open` explains a target that is missing or empty.
    let has_data = std::fs::metadata(to).is_ok_and(|it| !it.is_file() || it.len() > 0);
    if begin.since != 0 && has_data {
        base::check(to, &begin, overwrite)?;
    }
    let target = Target::open(to, &begin, overwrite)?;
    base::record_start(to, &begin);
    let bar = super::progress(to.display().to_string(), begin.size_blocks);
    let totals = loop {
        match source.next()? {
            Frame::Begin(_) => unreachable!("only the first frame is a header"),
            Frame::Data(lba, bytes) => {
                target.write(&bytes, lba.0 * u64::from(BLOCK_BYTES))?;
                bar.set_position(lba.0);
            }
            Frame::Zeroes(lba, blocks) => {
                let unit = u64::from(BLOCK_BYTES);
                target.zero(lba.0 * unit, blocks * unit)?;
            }
            Frame::End(totals) => break totals,
        }
    };
    bar.finish_and_clear();
    target.sync()?;
    base::record_end(to, &begin);
    let unit = u64::from(BLOCK_BYTES);
    let data = totals.data_blocks * unit;
    let name = format!("{}@{}", begin.volume_name, begin.name);
    let pairs = [
        ("snapshot", name.clone()),
        ("since", or_dash(&begin.since_name)),
        ("data", size(data)),
        ("zeroes", size(totals.zero_blocks * unit)),
        ("target", to.display().to_string()),
    ];
    let json = json!({
        "snapshot": name,
        "since": Some(&begin.since_name).filter(|s| !s.is_empty()),
        "dataBytes": data,
        "zeroBytes": totals.zero_blocks * unit,
        "target": to.display().to_string(),
    });
    print_detail(format, "SnapshotImport", &name, &pairs, json);
    Ok(())
}

/// Refuses a target that is the stream itself, because the import would erase its own input.
fn refuse_same_file(from: &Path, to: &Path) -> Result<(), Failure> {
    let from = if from == Path::new("-") {
        Path::new("/dev/stdin")
    } else {
        from
    };
    let identity = |path| std::fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    if identity(to).is_some() && identity(to) == identity(from) {
        let to = to.display();
        return Err(Failure::usage(format!(
            "{to} is the stream itself; name another target"
        )));
    }
    Ok(())
}

fn cannot(what: &str, path: &Path, error: &std::io::Error) -> Failure {
    Failure::error(format!("cannot {what} {}: {error}", path.display()))
}

pub(crate) struct Target<'a> {
    file: File,
    path: &'a Path,
}

impl<'a> Target<'a> {
    /// Wraps a file or device that the caller has opened and checked.
    pub(crate) const fn new(file: File, path: &'a Path) -> Self {
        Self { file, path }
    }

    /// Opens and prepares the target. A full stream clears it, which needs `overwrite` unless it is blank. An
    /// incremental stream is applied on top of what the previous import left.
    pub(crate) fn open(path: &'a Path, begin: &Header, overwrite: bool) -> Result<Self, Failure> {
        target_name::refuse_standard_output(path)?;
        target_name::refuse_missing_device(path)?;
        let is_full = begin.since == 0;
        let needed = begin.size_blocks * u64::from(BLOCK_BYTES);
        let exists = path.exists();
        if !exists && !is_full {
            return Err(Failure::usage(format!(
                "{} does not exist, and the stream contains only the changes since {}; import that snapshot first",
                path.display(),
                begin.since_name
            )));
        }
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        let device = exists && is_device(path)?;
        if device {
            // With `O_EXCL`, the open fails if the device is mounted or is part of another device.
            let excl = rustix::fs::OFlags::EXCL.bits();
            options.custom_flags(i32::try_from(excl).expect("O_EXCL fits into an i32"));
        }
        let file = options.open(path).map_err(|e| cannot("open", path, &e))?;
        let target = Self { file, path };
        let have = target.len_bytes()?;
        if device && have < needed {
            return Err(Failure::usage(format!(
                "{} has {have} bytes, but the volume has {needed}; use a larger device",
                path.display()
            )));
        }
        if is_full {
            if !overwrite && !target.is_blank(device)? {
                return Err(Failure::Unsafe(format!(
                    "{} is not empty; use --overwrite to replace its contents",
                    path.display()
                )));
            }
            target.zero(0, have.min(needed))?;
        } else if have == 0 {
            return Err(Failure::usage(format!(
                "{} is empty and does not hold {}@{}; import that snapshot first",
                path.display(),
                begin.volume_name,
                begin.since_name
            )));
        }
        // The volume may have grown since the base snapshot. The added range starts as zeroes.
        if !device && have < needed {
            let grown = target.file.set_len(needed);
            grown.map_err(|e| cannot("extend", path, &e))?;
        }
        Ok(target)
    }

    fn len_bytes(&self) -> Result<u64, Failure> {
        let end = (&self.file).seek(SeekFrom::End(0));
        end.map_err(|e| cannot("examine", self.path, &e))
    }

    /// Returns whether a whole file, or the start of a device, contains only zeroes.
    fn is_blank(&self, is_device: bool) -> Result<bool, Failure> {
        let mut buffer = vec![0; BLANK_CHECK_BYTES];
        let mut at = 0;
        while !is_device || at < BLANK_CHECK_BYTES as u64 {
            // Skips holes. If the file system cannot find them, they are read.
            match rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Data(at)) {
                Ok(data) => at = data,
                Err(rustix::io::Errno::NXIO) => break,
                Err(_) => {}
            }
            let read = self.file.read_at(&mut buffer, at);
            match read.map_err(|e| cannot("read", self.path, &e))? {
                0 => break,
                read if buffer[..read].iter().any(|b| *b != 0) => return Ok(false),
                read => at += read as u64,
            }
        }
        Ok(true)
    }

    pub(crate) fn write(&self, bytes: &[u8], offset: u64) -> Result<(), Failure> {
        let written = self.file.write_all_at(bytes, offset);
        written.map_err(|e| cannot("write", self.path, &e))
    }

    /// Zeroes a range by punching a hole or, if the file system or device cannot do that, by writing zeroes.
    pub(crate) fn zero(&self, offset: u64, len: u64) -> Result<(), Failure> {
        if len == 0 {
            return Ok(());
        }
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        if fallocate(&self.file, hole, offset, len).is_ok() {
            return Ok(());
        }
        let zeroes = vec![0; ZERO_BYTES];
        let mut at = offset;
        while at < offset + len {
            let now = (offset + len - at).min(ZERO_BYTES as u64);
            self.write(&zeroes[..usize::try_from(now).expect("at most 1 MiB")], at)?;
            at += now;
        }
        Ok(())
    }

    pub(crate) fn sync(&self) -> Result<(), Failure> {
        self.file
            .sync_all()
            .map_err(|e| cannot("write", self.path, &e))
    }
}

fn is_device(path: &Path) -> Result<bool, Failure> {
    let meta = std::fs::metadata(path).map_err(|e| cannot("examine", path, &e))?;
    let kind = meta.file_type();
    if kind.is_block_device() || kind.is_file() {
        Ok(kind.is_block_device())
    } else {
        Err(Failure::usage(format!(
            "{} is neither a block device nor a file",
            path.display()
        )))
    }
}

#[cfg(test)]
mod test {
    use super::super::stream::StreamWriter;
    use super::*;
    use shardmap::units::{BlockRange, Blocks, Lba};
    use uuid::Uuid;

    fn stream(dir: &Path, name: &str, since: u32, blocks: &[(u64, u8)]) -> std::path::PathBuf {
        let begin = Header {
            volume: Uuid::from_u128(7),
            size_blocks: 600,
            since,
            generation: since + 1,
            created_unix_ms: 5,
            volume_name: "data".into(),
            name: name.into(),
            since_name: if since == 0 { "" } else { "a" }.into(),
        };
        let mut sink = StreamWriter::new(Vec::new(), &begin).unwrap();
        for (lba, fill) in blocks {
            let range = BlockRange::new(Lba(*lba), Blocks(1)).unwrap();
            sink.blocks(range, &[*fill; 4096]).unwrap();
        }
        let path = dir.join(name);
        std::fs::write(&path, sink.end().unwrap().0).unwrap();
        path
    }

    fn import(from: &Path, to: &Path, overwrite: bool) -> Result<(), Failure> {
        run(from, to, overwrite, Format::Name)
    }

    #[test]
    fn a_full_and_an_incremental_stream_reproduce_the_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let to = dir.path().join("disk");
        let whole = stream(dir.path(), "a", 0, &[(0, 1), (7, 2), (599, 3)]);
        let changes = stream(dir.path(), "b", 1, &[(7, 0), (8, 5)]);
        assert!(import(&changes, &to, false).is_err(), "the base is missing");
        import(&whole, &to, false).unwrap();
        import(&changes, &to, false).unwrap();
        let mut expected = vec![0; 600 * 4096];
        for (lba, fill) in [(0, 1), (8, 5), (599, 3)] {
            expected[lba * 4096..][..4096].fill(fill);
        }
        assert!(std::fs::read(&to).unwrap() == expected);
        let refused = import(&whole, &to, false);
        assert!(
            matches!(refused, Err(Failure::Unsafe(_))),
            "the target contains data"
        );
        import(&whole, &to, true).unwrap();
        expected[8 * 4096..][..4096].fill(0);
        expected[7 * 4096..][..4096].fill(2);
        assert!(
            std::fs::read(&to).unwrap() == expected,
            "the old contents are erased"
        );
    }

    #[test]
    fn an_incremental_stream_of_a_grown_volume_extends_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let to = dir.path().join("disk");
        std::fs::write(&to, vec![7; 300 * 4096]).unwrap();
        let changes = stream(dir.path(), "b", 1, &[(7, 1), (599, 5)]);
        import(&changes, &to, true).unwrap();
        let mut expected = vec![7; 600 * 4096];
        expected[300 * 4096..].fill(0);
        expected[7 * 4096..][..4096].fill(1);
        expected[599 * 4096..].fill(5);
        assert!(std::fs::read(&to).unwrap() == expected);
        std::fs::write(&to, []).unwrap();
        let refused = import(&changes, &to, false).unwrap_err();
        assert!(
            refused.to_string().contains("import that snapshot first"),
            "{refused}"
        );
    }

    #[test]
    fn a_truncated_stream_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let whole = stream(dir.path(), "a", 0, &[(0, 1), (7, 2)]);
        let bytes = std::fs::read(&whole).unwrap();
        std::fs::write(&whole, &bytes[..bytes.len() - 1]).unwrap();
        let error = import(&whole, &dir.path().join("disk"), false).unwrap_err();
        assert!(error.to_string().contains("is truncated"), "{error}");
        std::fs::write(&whole, b"not a stream of anything, but long enough").unwrap();
        let error = import(&whole, &dir.path().join("disk"), false).unwrap_err();
        assert!(error.to_string().contains("not a stream"), "{error}");
    }

    #[test]
    fn a_file_with_data_after_a_blank_beginning_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let (whole, to) = (
            stream(dir.path(), "a", 0, &[(0, 1)]),
            dir.path().join("disk"),
        );
        let file = File::create(&to).unwrap();
        file.write_all_at(&vec![0; 2 << 20], 0).unwrap();
        file.write_all_at(&[1], 5 << 20).unwrap();
        assert!(matches!(
            import(&whole, &to, false),
            Err(Failure::Unsafe(_))
        ));
        file.write_all_at(&[0], 5 << 20).unwrap();
        import(&whole, &to, false).unwrap();
    }

    #[test]
    fn an_incremental_stream_needs_no_option_for_a_device() {
        let dir = tempfile::tempdir().unwrap();
        let changes = File::open(stream(dir.path(), "b", 1, &[(7, 1)])).unwrap();
        let (_, begin) = StreamReader::new(changes).unwrap();
        base::check(Path::new("/dev/null"), &begin, false).unwrap();
    }

    #[test]
    fn an_incremental_stream_needs_its_base() {
        let dir = tempfile::tempdir().unwrap();
        let to = dir.path().join("disk");
        let [a, b, c] = [("a", 0), ("b", 1), ("c", 2)]
            .map(|(name, since)| stream(dir.path(), name, since, &[(u64::from(since), 1), (9, 2)]));
        let refused = |from: &Path, overwrite, text: &str| {
            let before = std::fs::read(&to).unwrap();
            let failure = import(from, &to, overwrite).unwrap_err();
            assert!(
                matches!(&failure, Failure::Unsafe(reason) if reason.contains(text)),
                "{failure}"
            );
            assert!(std::fs::read(&to).unwrap() == before);
        };
        std::fs::write(&to, [7; 4096]).unwrap();
        refused(&b, false, "no record");
        import(&a, &to, true).unwrap();
        refused(&c, false, "holds data@a");
        refused(&c, true, "holds data@a");

        let bytes = std::fs::read(&b).unwrap();
        std::fs::write(&b, &bytes[..bytes.len() - 1]).unwrap();
        import(&b, &to, false).unwrap_err();
        refused(&c, false, "did not finish");
        std::fs::write(&b, bytes).unwrap();
        import(&b, &to, false).unwrap();
        import(&b, &to, false).unwrap();

        let image = File::options().write(true).open(&to).unwrap();
        image.set_modified(std::time::UNIX_EPOCH).unwrap();
        refused(&c, false, "modified after");
        import(&c, &to, true).unwrap();
        refused(&b, false, "holds data@c");
    }

    #[test]
    fn no_file_is_created_for_a_target_that_means_something_else() {
        let dir = tempfile::tempdir().unwrap();
        let whole = stream(dir.path(), "a", 0, &[(0, 1)]);
        for (to, text) in [
            (Path::new("-"), "standard output"),
            (Path::new("/dev/ublkstor-absent/data"), "no device"),
            (whole.as_path(), "the stream itself"),
        ] {
            let failure = import(&whole, to, true).unwrap_err();
            assert!(failure.to_string().contains(text), "{failure}");
        }
    }
}
