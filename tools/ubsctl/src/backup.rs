//! `ubsctl backup …`: volumes in a bucket.

mod create;
mod export;
pub(crate) mod fill;
mod find;
mod ls;
pub(crate) mod overdue;
mod prune;
mod restore;
mod schedule;
mod scheduler;
mod turn;

use crate::complete;
use crate::context::{Context, Globals};
use crate::failure::Failure;
use crate::volume::parse_seconds;
use backup::format::{BackupError, Vault};
use bucket::config::BucketConfig;
use clap::Subcommand;
use find::Which;
use std::path::PathBuf;

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// Send what a volume holds now to a bucket: only what has changed since the last time.
    #[command(
        after_help = "Examples:\n  ubsctl backup create data --bucket site\n  \
        ubsctl backup create data --bucket site --keep 24      # and give up older ones\nIt \
        makes a snapshot, sends it, and keeps it for the next time; the one before is given back. IO goes on. This \
        machine must reach the storage servers. If it is interrupted, run it again.\n\
        `systemctl enable --now ubs-backup@data.timer` does it each hour."
    )]
    Create {
        /// Name or uuid.
        #[arg(add = complete::volumes())]
        volume: String,
        /// Then give up all points but the newest ones, so many [default: all stay]
        #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
        keep: Option<u32>,
        #[command(flatten)]
        bucket: Choice,
    },
    /// The points that a bucket has. Asks only the bucket.
    #[command(visible_alias = "list")]
    Ls {
        /// Name or uuid of a volume, which need not exist any more [default: all]
        volume: Option<String>,
        #[command(flatten)]
        bucket: Choice,
    },
    /// Of which volume a point is, and of which time. Asks only the bucket.
    Show {
        /// Which; without @POINT the newest.
        #[arg(value_name = "VOLUME[@POINT]")]
        point: Which,
        #[command(flatten)]
        bucket: Choice,
    },
    /// Read a point, block by block, and say whether all is as it was written. Asks only the bucket.
    Verify {
        /// Which; without @POINT the newest.
        #[arg(value_name = "VOLUME[@POINT]")]
        point: Which,
        #[command(flatten)]
        bucket: Choice,
    },
    /// Write a point to a block device or a file. Asks only the bucket.
    #[command(
        after_help = "Examples:\n  ubsctl backup export data --bucket site --to data.img\n  \
        ubsctl backup export data@12 --bucket site --to /dev/sdx"
    )]
    Export {
        /// Which; without @POINT the newest.
        #[arg(value_name = "VOLUME[@POINT]")]
        point: Which,
        /// A block device that nobody uses, at least as large as the volume was, or a file.
        #[arg(long, value_name = "PATH")]
        to: PathBuf,
        /// Give up what the target holds.
        #[arg(long)]
        overwrite: bool,
        #[command(flatten)]
        bucket: Choice,
    },
    /// Make a new volume that holds what a point shows.
    #[command(
        after_help = "Examples:\n  ubsctl backup restore data --bucket site\n  \
        ubsctl backup restore data@12 --bucket site --to data-of-monday\n  ubsctl backup restore data --bucket site \
        --instant     # each storage server has /etc/ublkstor/buckets/site.toml\nThe volume is called restoring-NAME until \
        all is there, unless it is --instant. This machine must reach the storage servers; the point may be of another \
        cluster."
    )]
    Restore {
        /// Which; without @POINT the newest.
        #[arg(value_name = "VOLUME[@POINT]")]
        point: Which,
        /// Name of the new volume [default: that of the old one]
        #[arg(long, value_name = "NAME")]
        to: Option<String>,
        /// Replicas of each shard [default: as the old one had]
        #[arg(long)]
        replicas: Option<u8>,
        /// Let it be used at once: the storage servers fetch what is read, and then the rest.
        #[arg(long)]
        instant: bool,
        #[command(flatten)]
        bucket: Choice,
    },
    /// Let backups of a volume be made by themselves, or see which are.
    #[command(
        after_help = "Examples:\n  ubsctl backup schedule data --bucket site --every 1h --keep 24\n  ubsctl backup schedule \
        data --bucket site --off\n  ubsctl backup schedule                 # all, with the last one and the next\nThey are \
        made where ubs-backups.service runs: on one machine, or on several of which any may fail."
    )]
    Schedule {
        /// Name or uuid [default: show all]
        #[arg(add = complete::volumes(), requires = "bucket")]
        volume: Option<String>,
        /// The bucket, by the name of its file in /etc/ublkstor/buckets
        #[arg(long, value_name = "BUCKET", requires = "volume")]
        bucket: Option<String>,
        /// From one to the next, as 1h or 1d
        #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
        every: Option<u64>,
        /// How many points stay; older ones are given up [default: all stay]
        #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
        keep: Option<u32>,
        /// Make none any more. Points stay.
        #[arg(long, conflicts_with_all = ["every", "keep"])]
        off: bool,
    },
    /// Make the backups that are scheduled, from now on: ubs-backups.service does so.
    Run {
        /// Make those that are due, and end.
        #[arg(long)]
        once: bool,
    },
    /// Give up points. What others need stays.
    #[command(visible_alias = "rm")]
    Delete {
        /// Which.
        #[arg(required = true, value_name = "VOLUME@POINT")]
        points: Vec<Which>,
        /// Really delete them.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        bucket: Choice,
    },
    /// Give up all points of a volume but the newest ones.
    Prune {
        /// Name or uuid of the volume.
        volume: String,
        /// How many stay.
        #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
        keep: u32,
        #[command(flatten)]
        bucket: Choice,
    },
}

/// Which bucket.
#[derive(clap::Args)]
pub(crate) struct Choice {
    /// The bucket, by the name of its file in /etc/ublkstor/buckets
    #[arg(long, value_name = "BUCKET")]
    bucket: String,
}

/// A bucket with its key.
struct Safe {
    /// Of its file.
    name: String,
    bucket: Remote,
    vault: Vault,
}

type Remote = bucket::Patient<bucket::s3::S3>;

impl Safe {
    fn open(choice: &Choice, globals: &Globals) -> Result<Self, Failure> {
        let config = BucketConfig::load(&globals.buckets(), &choice.bucket);
        let config = config.map_err(|e| Failure::usage(e.to_string()))?;
        let vault = match &config.key_file {
            Some(path) => Vault::read(path).map_err(|e| {
                Failure::usage(format!("cannot use key_file {}: {e}", path.display()))
            })?,
            None => Vault::default(),
        };
        let client = bucket::s3::S3::new(&config).map_err(|e| Failure::error(e.to_string()))?;
        Ok(Self {
            name: choice.bucket.clone(),
            bucket: Remote::new(client, globals.patience()),
            vault,
        })
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        Self::Error(error.to_string())
    }
}

impl From<bucket::Fault> for Failure {
    fn from(fault: bucket::Fault) -> Self {
        Self::Error(fault.to_string())
    }
}

pub(crate) async fn run(verb: Verb, globals: &Globals) -> Result<(), Failure> {
    let open = |choice: &Choice| Safe::open(choice, globals);
    let format = globals.format();
    match verb {
        Verb::Create {
            volume,
            keep,
            bucket,
        } => create::run(&Context::new(globals)?, &open(&bucket)?, (&volume, keep)).await,
        Verb::Ls { volume, bucket } => ls::run(&open(&bucket)?, volume.as_deref(), format).await,
        Verb::Show { point, bucket } => ls::show(&open(&bucket)?, &point, format).await,
        Verb::Verify { point, bucket } => export::verify(&open(&bucket)?, &point, format).await,
        Verb::Export {
            point,
            to,
            overwrite,
            bucket,
        } => export::run(&open(&bucket)?, &point, (&to, overwrite), format).await,
        Verb::Restore {
            point,
            to,
            replicas,
            instant,
            bucket,
        } => {
            let context = Context::new(globals)?;
            restore::run(&context, &open(&bucket)?, &point, (to, replicas, instant)).await
        }
        Verb::Schedule {
            volume,
            bucket,
            every,
            keep,
            off,
        } => {
            let context = Context::new(globals)?;
            let wish = every.or(off.then_some(0)).map(|every_s| (every_s, keep));
            if let (Some(bucket), Some((1.., _))) = (&bucket, wish) {
                schedule::warn_of(bucket, globals);
            }
            schedule::run(&context, volume.zip(bucket), wish).await
        }
        Verb::Run { once } => scheduler::run(globals, once).await,
        Verb::Delete {
            points,
            yes,
            bucket,
        } => prune::delete(globals, &open(&bucket)?, &points, yes).await,
        Verb::Prune {
            volume,
            keep,
            bucket,
        } => prune::run(&Context::new(globals)?, &open(&bucket)?, &volume, keep).await,
    }
}
