//! `ubs-rescue map`: shows a volume, a snapshot or a backup as a read-only block device.

use crate::failure::Failure;
use crate::output::{eprint, print_line, warn};
use crate::ublk_queue::{Handler, Next, basic_params};
use crate::{bucket_source, ublk_device, volume_source};
use rescue::BlockSource;
use rescue::sectors::read_sectors;
use rescue::store_device::{Kind, Request};
use shardmap::units::BLOCK_BYTES;
use std::path::PathBuf;

/// Reads are served one at a time, so a deeper queue would not be faster.
const QUEUE_DEPTH: u16 = 16;
/// The maximum number of failed reads that are printed.
const PRINTED_MAX: u64 = 20;

pub(crate) const NOTES: &str = "Examples:\n  \
    ubs-rescue map UUID --from /dev/sdb /dev/sdc\n  \
    ubs-rescue map data@12 --bucket site\nThe command prints the path of the device, and runs until it receives \
    SIGINT or SIGTERM. It needs root privileges and the kernel module ublk_drv.";

#[derive(clap::Args)]
#[command(mut_arg("bucket", |bucket| bucket.conflicts_with_all(["Policy", "sector_size"])))]
pub(crate) struct Args {
    /// With --from: the UUID of a volume, and optionally the generation of a snapshot. With --bucket: the name or UUID
    /// of a volume, and optionally the number of a backup [default: the newest]
    #[arg(value_name = "VOLUME[@NUMBER]")]
    volume: String,
    /// Read from these disks or files of stores. No storaged may be using them.
    #[arg(long, value_name = "DISK", num_args = 1.., required_unless_present = "bucket", conflicts_with = "bucket")]
    from: Vec<PathBuf>,
    #[command(flatten)]
    disks: volume_source::Options,
    #[command(flatten)]
    backup: bucket_source::BucketOptions,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    daemon::service::abort_on_panic();
    ublk_device::prepare_driver()?;
    if let Some(mut backup) = args.backup.open(&args.volume)? {
        return serve(&mut backup);
    }
    let mut reader = volume_source::open(&args.volume, &args.from, &args.disks)?;
    let served = serve(&mut reader);
    for (disk, blocks) in reader.bad_blocks() {
        warn(&format!(
            "corrupt or unreadable blocks on {}: {blocks}",
            disk.display()
        ));
    }
    if reader.unverified_blocks() > 0 && reader.selection().has_lost_write() {
        warn(&format!(
            "{} blocks were read without verification, and may include {}",
            reader.unverified_blocks(),
            volume_source::LOST_WRITE_DATA
        ));
    } else if reader.unverified_blocks() > 0 {
        warn(&format!(
            "{} blocks were read without verification, because no replica has a checksum for them; this is normal \
             for data that was written shortly before a crash",
            reader.unverified_blocks()
        ));
    }
    volume_source::warn_of_guesses(reader.guesses());
    served
}

fn serve(source: &mut dyn BlockSource) -> Result<(), Failure> {
    let mut params = basic_params(source.size(), source.sector_size(), BLOCK_BYTES);
    params.basic.attrs = libublk::sys::UBLK_ATTR_READ_ONLY;
    let mut reads = Reads { source, failed: 0 };
    ublk_device::serve(&params, QUEUE_DEPTH, &mut reads, |device| {
        let device = device.display();
        print_line(&device.to_string())?;
        eprint(&format!(
            "The device is read-only. To mount an ext4 or XFS file system on it, run:\n  \
             mount -o ro,norecovery {device} /mnt\n\
             That skips the journal. If the file system was not unmounted, recent files may be missing or \
             unreadable; docs/operating/rescue.md shows how to replay the journal.\n\
             To remove the device, unmount it and press Ctrl-C.\n"
        ));
        Ok(())
    })?;
    match reads.failed {
        0 => Ok(()),
        count => Err(Failure::Error(format!(
            "the device was removed; {count} of its reads had failed with an IO error, so data that was copied from \
             it may be incomplete"
        ))),
    }
}

struct Reads<'a> {
    source: &'a mut dyn BlockSource,
    failed: u64,
}

impl Handler for Reads<'_> {
    fn begin(&mut self, _: u16, request: Request, buffer: &mut [u8]) -> Next {
        if request.kind != Kind::Read {
            return Next::Complete(-libc::EROFS);
        }
        let buffer = &mut buffer[..request.length as usize];
        let Err(error) = read_sectors(self.source, request.offset, buffer) else {
            return Next::Complete(i32::try_from(request.length).expect("it fits into the buffer"));
        };
        self.failed += 1;
        if self.failed <= PRINTED_MAX {
            warn(&error.to_string());
        }
        if self.failed == PRINTED_MAX {
            warn("further read errors are not printed");
        }
        Next::Complete(-libc::EIO)
    }

    fn resume(&mut self, _: u16, _: i32, _: &mut [u8]) -> Next {
        unreachable!("every request is completed at once")
    }
}
