//! Applies a full or incremental snapshot stream to a block device or an image file.

mod base;
mod device_record;
mod start_last;

pub use crate::target_name::refuse_volume;

use crate::file_io::cannot;
use crate::observer::Observer;
use crate::stream::{Frame, StreamReader, Summary};
use crate::target::Target;
use backup::format::UnreadableBlocks;
use backup::jobs::JobError;
use device_record::DeviceRecord;
use shardmap::units::BLOCK_BYTES;
use start_last::StartLast;
use std::fs::File;
use std::io::{BufReader, Read};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Reads the stream from a file, or from standard input for `-`. `overwrite` allows a target that is not blank, or
/// whose base snapshot cannot be verified.
pub fn run(
    from: &Path,
    to: &Path,
    overwrite: bool,
    observer: &dyn Observer,
) -> Result<Summary, JobError> {
    refuse_same_file(from, to)?;
    let input: Box<dyn Read> = if from == Path::new("-") {
        Box::new(std::io::stdin().lock())
    } else {
        let file = File::open(from).map_err(|e| cannot("open", from, e))?;
        Box::new(BufReader::with_capacity(1 << 20, file))
    };
    let (mut source, begin) = StreamReader::new(input)?;
    // `Target::open` explains a target that is missing, empty or unsuitable. For an incremental stream it may extend a
    // file, but does not change a device.
    let is_image = std::fs::metadata(to).is_ok_and(|it| it.is_file() && it.len() > 0);
    if begin.since != 0 && is_image {
        base::check(to, &begin, overwrite, observer)?;
    }
    let target = Target::open(to, &begin, overwrite)?;
    let mut record =
        (!to.is_file()).then(|| DeviceRecord::new(&device_record::directory(), to, &begin));
    if begin.since != 0 && !is_image {
        record
            .iter()
            .try_for_each(|it| it.check(to, &begin, overwrite, observer))?;
        base::check(to, &begin, overwrite, observer)?;
    }
    record
        .iter()
        .for_each(|it| it.save(&begin, false, observer));
    base::record_start(to, &begin, observer);
    let bar = observer.begin(to.display().to_string(), begin.size_blocks);
    let mut writer = StartLast::new(&target, begin.since == 0 && !to.is_file())?;
    let mut unreadable = UnreadableBlocks::default();
    let totals = loop {
        match source.next()? {
            Frame::Begin(_) => unreachable!("only the first frame is a header"),
            Frame::Data(lba, bytes) => {
                writer.write(&bytes, lba.0 * u64::from(BLOCK_BYTES))?;
                bar.set_position(lba.0);
                record.iter_mut().for_each(|it| it.on_written(lba, &bytes));
            }
            Frame::Zeroes(lba, blocks) => {
                let unit = u64::from(BLOCK_BYTES);
                target.zero(lba.0 * unit, blocks * unit)?;
            }
            Frame::Unreadable(lba) => unreadable.insert(lba)?,
            Frame::End(totals) => break totals,
        }
    };
    bar.finish();
    writer.finish()?;
    base::record_end(to, &begin, observer);
    record.iter().for_each(|it| it.save(&begin, true, observer));
    Ok(Summary {
        header: begin,
        totals,
        unreadable,
    })
}

/// Refuses a target that is the stream itself, because the import would erase its own input.
fn refuse_same_file(from: &Path, to: &Path) -> Result<(), JobError> {
    let from = if from == Path::new("-") {
        Path::new("/dev/stdin")
    } else {
        from
    };
    let identity = |path| std::fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    if identity(to).is_some() && identity(to) == identity(from) {
        let to = to.display();
        return Err(JobError::Usage(format!(
            "{to} is the stream itself; name another target"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::observer::test::Silent;
    use crate::stream::{BaseSample, Header, StreamWriter};
    use shardmap::units::{BlockRange, Blocks, Lba};
    use std::os::unix::fs::FileExt as _;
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
            base_samples: Vec::new(),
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

    fn import(from: &Path, to: &Path, overwrite: bool) -> Result<(), JobError> {
        run(from, to, overwrite, &Silent).map(drop)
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
            matches!(refused, Err(JobError::Unsafe(_))),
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
            Err(JobError::Unsafe(_))
        ));
        file.write_all_at(&[0], 5 << 20).unwrap();
        import(&whole, &to, false).unwrap();
    }

    #[test]
    fn an_incremental_stream_needs_no_option_for_a_device() {
        let dir = tempfile::tempdir().unwrap();
        let changes = File::open(stream(dir.path(), "b", 1, &[(7, 1)])).unwrap();
        let (_, begin) = StreamReader::new(changes).unwrap();
        base::check(Path::new("/dev/null"), &begin, false, &Silent).unwrap();
    }

    #[test]
    fn a_device_that_differs_from_a_sample_of_the_base_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let check = |fill, overwrite| {
            let changes = File::open(stream(dir.path(), "b", 1, &[(7, 1)])).unwrap();
            let (_, mut begin) = StreamReader::new(changes).unwrap();
            begin.base_samples = vec![
                BaseSample::of(Lba(1), &[0; 4096]),
                BaseSample::of(Lba(2), &[fill; 4096]),
            ];
            let (bytes, _) = StreamWriter::new(Vec::new(), &begin)
                .unwrap()
                .end()
                .unwrap();
            let (_, begin) = StreamReader::new(&bytes[..]).unwrap();
            base::check(Path::new("/dev/zero"), &begin, overwrite, &Silent)
        };
        check(0, false).unwrap();
        let refused = check(1, false);
        assert!(matches!(refused, Err(JobError::Unsafe(text)) if text.contains("offset 8192")));
        check(1, true).unwrap();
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
                matches!(&failure, JobError::Unsafe(reason) if reason.contains(text)),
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
