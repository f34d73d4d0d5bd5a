//! `ubsctl volume mount`, `snapshot mount`, `backup mount` and `unmount`.
//!
//! Each mount has a record, which is written before its first step and deleted after its last. An interrupted command
//! can therefore be repeated or undone, and a temporary copy is found again after a crash.

mod device;
mod host;
mod mount_point;
mod other_commands;
mod record;
mod release;
mod units;

pub(crate) use other_commands::{advice_after_growth, check_not_mounted};
pub(crate) use release::{Unmount, check_none_in_use, unmount};

use crate::complete;
use crate::context::{Context, Globals};
use crate::output::{Format, document, eprint_line, note_changed, print_line};
use crate::programs::require_root;
use crate::systemd;
use control_api::{TEMPORARY_COPY_PREFIX, VolumeView};
use control_state::Content;
use device::Request;
use host::Host;
use operations::Failure;
use operations::mounts::{FileSystem, needs_mkfs};
use record::{Lock, Record};
use serde_json::json;
use std::path::{Path, PathBuf};
use uuid::Uuid;

#[derive(clap::Args)]
pub(crate) struct Mount {
    /// Name or UUID of the volume.
    #[arg(add = complete::volumes())]
    volume: String,
    /// The mount point: an empty directory, which is created if it does not exist.
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
    /// Create a file system of this type, ext4 or xfs, if the volume has never been written to.
    #[arg(long, value_name = "TYPE", value_parser = parse_file_system)]
    mkfs: Option<FileSystem>,
    /// Open the volume with the LUKS key in this file. With --mkfs, encrypt a new volume, and create the file if it does
    /// not exist.
    #[arg(long, value_name = "KEY_FILE")]
    luks: Option<PathBuf>,
    /// Mount the volume at every boot, with a systemd unit.
    #[arg(long)]
    persist: bool,
    /// Start this systemd unit only when the volume is mounted; may be repeated. Implies --persist.
    #[arg(long, value_name = "UNIT", value_parser = units::parse_name)]
    before: Vec<String>,
    /// Pass these options to mount, such as noatime,discard.
    #[arg(long, value_name = "OPTIONS", value_parser = units::parse_options)]
    options: Option<String>,
}

/// The arguments that `snapshot mount` and `backup mount` share.
#[derive(clap::Args)]
pub(crate) struct CopyOptions {
    /// The mount point: an empty directory, which is created if it does not exist.
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
    /// Open the copy with the LUKS key in this file.
    #[arg(long, value_name = "KEY_FILE")]
    luks: Option<PathBuf>,
}

fn parse_file_system(text: &str) -> Result<FileSystem, &'static str> {
    [FileSystem::Ext4, FileSystem::Xfs]
        .into_iter()
        .find(|fs| fs.name() == text)
        .ok_or("use ext4 or xfs")
}

fn key_path(
    given: Option<&Path>,
    directory: &Path,
    may_create: bool,
) -> Result<Option<PathBuf>, Failure> {
    let Some(path) = given.map(mount_point::resolve).transpose()? else {
        return Ok(None);
    };
    let problem = match path.metadata() {
        _ if path.starts_with(directory) => "it would be on the volume that it opens".into(),
        Ok(file) if !file.is_file() || file.len() == 0 => {
            "it is empty, or not a regular file".into()
        }
        Err(error) if !may_create => error.to_string(),
        Ok(_) | Err(_) => return Ok(Some(path)),
    };
    Err(Failure::usage(format!(
        "cannot use the key file {}: {problem}; name another one",
        path.display()
    )))
}

pub(crate) async fn mount(args: &Mount, globals: &Globals) -> Result<(), Failure> {
    require_root("`ubsctl volume mount`")?;
    let context = &Context::of_machine(globals).await?;
    let (volume, directory) = (
        context.volume(&args.volume).await?,
        mount_point::resolve(&args.directory)?,
    );
    let request = Request {
        mkfs: args.mkfs,
        key: key_path(args.luks.as_deref(), &directory, args.mkfs.is_some())?,
        options: args.options.as_deref().unwrap_or("defaults"),
        before: (args.persist || !args.before.is_empty()).then_some(&args.before),
    };
    if request.before.is_some() {
        units::check(&directory, request.key.as_deref())?;
        units::check_order(&args.before)?;
    }
    let (host, source) = (
        Host::connect(context, globals).await?,
        format!("volume {}", volume.name),
    );
    if !volume.shows.is_empty() || volume.is_temporary_copy() || volume.vm {
        return Err(Failure::usage(format!(
            "{source} is a view, a temporary copy or the disk of a guest; use `ubsctl snapshot mount`"
        )));
    }
    let is_attached = volume.desired_on == host.name;
    if volume.content == Content::Empty && args.mkfs.is_none() && !is_attached {
        return Err(needs_mkfs(&source));
    }
    let key = volume.id.to_string();
    let _lock = Lock::acquire(context, &key, &source).await?;
    let earlier = Record::load(&key)?;
    if let Some(earlier) = earlier.as_ref().filter(|it| it.directory != directory)
        && release::is_in_use(&host, earlier).await?
    {
        let at = earlier.directory.display();
        return Err(Failure::Unsafe(format!(
            "{source} belongs on {at}; run `ubsctl volume unmount {at}` first"
        )));
    }
    let detaches = earlier.as_ref().is_some_and(|it| it.detaches) || !is_attached;
    let record = Record {
        key,
        source,
        volume: Some(Uuid::from_bytes(volume.id.0)),
        directory,
        detaches,
    };
    let was_mounted = check_directory(&host, &record).await?;
    record.save()?;
    let mounted = attach_and_mount(context, &host, &volume, &record, &request).await;
    if mounted.is_err() && !was_mounted && !units::has_mount(&record)? {
        release::undo(context, &host, &record).await;
    }
    print(context, &record, &volume, &mounted?);
    Ok(())
}

/// Mounts the volume that `create` makes under a given name, and deletes it if that fails.
pub(crate) async fn mount_copy(
    context: &Context,
    globals: &Globals,
    source: &str,
    options: &CopyOptions,
    create: impl AsyncFnOnce(&str) -> Result<(), Failure>,
) -> Result<(), Failure> {
    require_root("mounting")?;
    let (host, directory) = (
        Host::connect(context, globals).await?,
        mount_point::resolve(&options.directory)?,
    );
    let request = Request {
        mkfs: None,
        key: key_path(options.luks.as_deref(), &directory, false)?,
        options: "nodev,nosuid",
        before: None,
    };
    if let Err(failure) = release::remove_abandoned_copies(context, &host).await {
        eprint_line(&format!(
            "ubsctl: an earlier temporary copy remains: {failure}"
        ));
    }
    let source = format!("a copy of {source}");
    let earlier = Record::all()?
        .into_iter()
        .find(|it| it.directory == directory && it.source == source);
    let key = format!(
        "{TEMPORARY_COPY_PREFIX}{:08x}",
        Uuid::new_v4().as_fields().0
    );
    let mut record = earlier.unwrap_or(Record {
        key,
        source,
        volume: None,
        directory,
        detaches: true,
    });
    let _lock = Lock::acquire(context, &record.key, &record.source).await?;
    // The previous holder of the lock may have completed or deleted the copy.
    record.volume = Record::load(&record.key)?.and_then(|it| it.volume);
    let was_mounted = check_directory(&host, &record).await?;
    if systemd::is_running() {
        units::enable_cleanup(&globals.connection_options(context))?;
    }
    record.save()?;
    let mounted = async {
        if record.volume.is_none() {
            create(&record.key).await?;
        }
        let volume = context.volume(&record.key).await?;
        record.volume = Some(Uuid::from_bytes(volume.id.0));
        record.save()?;
        Ok::<_, Failure>((
            attach_and_mount(context, &host, &volume, &record, &request).await?,
            volume,
        ))
    };
    let mounted = mounted.await;
    if mounted.is_err() && !was_mounted {
        release::undo(context, &host, &record).await;
    }
    let (mounted, volume) = mounted?;
    print(context, &record, &volume, &mounted);
    Ok(())
}

/// Refuses a directory that cannot be the mount point. Returns true if the volume is already mounted there.
async fn check_directory(host: &Host, record: &Record) -> Result<bool, Failure> {
    for other in Record::all()?
        .iter()
        .filter(|it| it.directory == record.directory && it.key != record.key)
    {
        if release::is_in_use(host, other).await? {
            let at = record.directory.display();
            return Err(Failure::Unsafe(format!(
                "{at} is the mount point of {}; run `ubsctl volume unmount {at}` first",
                other.source
            )));
        }
    }
    mount_point::check(&record.directory, &host.devices_of(record).await?)
}

struct Mounted {
    device: PathBuf,
    file_system: String,
    is_persistent: bool,
}

async fn attach_and_mount(
    context: &Context,
    host: &Host,
    volume: &VolumeView,
    record: &Record,
    request: &Request<'_>,
) -> Result<Mounted, Failure> {
    let attached = host.attach(context, volume, request.mkfs.is_some()).await?;
    let is_mounted = mount_point::check(&record.directory, &host.devices_of(record).await?)?;
    note_changed(!is_mounted);
    let (device, file_system) = device::prepare(host, &attached, record, request).await?;
    if !is_mounted || request.before.is_some() {
        device::announce(&attached.device, &device)?;
    }
    let nouuid = if file_system == "xfs" { ",nouuid" } else { "" }; // a clone has the UUID of its origin
    let options = format!("_netdev{nouuid},{}", request.options);
    if !is_mounted {
        mount_point::create(&record.directory)?;
    }
    match request.before {
        Some(before) => units::persist(
            record,
            (&file_system, &options),
            request.key.as_deref(),
            before,
        )?,
        None if is_mounted => {}
        None => mount_point::mount(&device, &record.directory, &file_system, &options)?,
    }
    Ok(Mounted {
        device,
        file_system,
        is_persistent: units::has_mount(record)?,
    })
}

fn print(context: &Context, record: &Record, volume: &VolumeView, mounted: &Mounted) {
    let directory = record.directory.display().to_string();
    let remark = match mounted.is_persistent {
        true => ", now and at every boot".to_owned(),
        false if record.is_copy() => format!("; `ubsctl snapshot unmount {directory}` deletes it"),
        false => ", until the next boot".to_owned(),
    };
    match context.format {
        Format::Table => print_line(&format!(
            "{} is mounted on {directory}{remark}",
            record.source
        )),
        Format::Name => print_line(&directory),
        Format::Json => document(
            "Mount",
            json!({
                "volume": volume.name, "id": volume.id.to_string(), "directory": directory,
                "device": mounted.device.display().to_string(), "fileSystem": mounted.file_system,
                "persistent": mounted.is_persistent, "temporary": record.is_copy(),
            }),
        ),
    }
}
