//! Parses the parameters of a StorageClass and of a VolumeAttributesClass.

use super::topology::{NODE_KEY, Segments, node_of};
use control_api::VolumeView;
use control_state::{
    Domain, DurableChecksums, NewVolume, Pool, Reservation, VolumeChange, check_io_limits,
    check_name, limits,
};
use input::size;
use shardmap::device::SectorSize;
use shardmap::level::Level;
use shardmap::map::Layout;
use shardmap::units::VolumeId;
use std::collections::BTreeMap;
use std::num::{NonZeroU8, NonZeroU16};

/// The parameters that a StorageClass may have.
const KEYS: &str = "replicas, s3Replica, minInSync, shard, stride, layout, domain, sectorSize, reserve, encrypted, \
     allowDegraded, trash, trim, pool, iopsMax, bytesPerSecondMax, local, migratable, durableChecksums";
/// The nodes read this parameter from the volume context.
const ENCRYPTED: &str = "encrypted";
/// The controller reads this parameter from the volume context, and puts its decision into the publish context.
const TRIM: &str = "trim";
/// The controller reads this parameter from the volume context.
const MIGRATABLE: &str = "migratable";
/// The prefix of the parameters that the sidecars add.
const SIDECAR_PREFIX: &str = "csi.storage.k8s.io/";
/// The sidecars' parameters that become volume labels, each with the key of its label.
const LABELS: [(&str, &str); 2] = [
    ("csi.storage.k8s.io/pvc/name", "claim"),
    ("csi.storage.k8s.io/pvc/namespace", "namespace"),
];

/// The parameters of a StorageClass. An omitted parameter has the default of `ubsctl volume create`, or, for a clone,
/// the value of its source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Class {
    /// The number of replicas of each shard.
    pub replicas: Option<u8>,
    /// The name of the bucket file of an S3 replica, which is kept in addition to those replicas.
    pub s3_replica: Option<String>,
    /// IO is paused while fewer replicas than this are in sync.
    pub min_in_sync: Option<u8>,
    pub shard_bytes: Option<u64>,
    /// The number of stores that a volume is spread over, or [`limits::STRIDE_WIDEST`].
    pub stride: Option<u16>,
    /// How shards are distributed over the stores.
    pub layout: Option<Layout>,
    /// The failure domain, which must differ between a volume's stores.
    pub domain: Option<Domain>,
    pub sector_size: Option<SectorSize>,
    pub reserve: Reservation,
    /// Whether the nodes encrypt the volume with LUKS.
    pub encrypted: bool,
    /// Whether a claim is bound only with all its replicas in sync (`allowDegraded: "false"`).
    pub needs_all_replicas: bool,
    /// Whether the volume of a deleted claim bypasses the trash (`trash: "false"`).
    pub bypasses_trash: bool,
    /// Whether the nodes trim the file system periodically. [`publish_context`] has the default.
    pub trim: Option<bool>,
    pub pool: Option<Pool>,
    pub io_limits: IoLimits,
    pub durable_checksums: Option<DurableChecksums>,
    /// Whether the only full replica is created on the node of the claim's first pod.
    pub local: bool,
    /// Whether block claims are disks of virtual machines, which may be ReadWriteMany.
    pub migratable: bool,
    /// The server of a local class, after [`Self::select_node`]. Empty means any server.
    pub server: String,
}

/// The limits on a volume's IO that a class sets. 0 means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IoLimits {
    pub iops_max: Option<u64>,
    pub bytes_per_s_max: Option<u64>,
}

impl IoLimits {
    /// Returns the change that gives a volume these limits, unless it already has them.
    pub fn change(self, volume: &VolumeView) -> Option<VolumeChange> {
        let iops_max = self.iops_max.filter(|max| *max != volume.iops_max);
        let bytes_per_s_max = self
            .bytes_per_s_max
            .filter(|max| *max != volume.bytes_per_s_max);
        (iops_max.is_some() || bytes_per_s_max.is_some()).then_some(VolumeChange::Limits {
            iops_max,
            bytes_per_s_max,
        })
    }
}

impl Class {
    pub fn read(parameters: &BTreeMap<String, String>) -> Result<Self, String> {
        let mut class = Self::default();
        for (key, value) in parameters
            .iter()
            .filter(|(key, _)| !key.starts_with(SIDECAR_PREFIX))
        {
            class.set(key, value)?;
        }
        if let Some(replicas) = class.replicas.filter(|n| class.local && *n != 1) {
            return Err(format!(
                "a local class has one replica, but replicas is {replicas}; set it to \"1\", or remove local"
            ));
        }
        Ok(class)
    }

    /// Restricts a local class to the server that has the name of the node at this location.
    pub fn select_node(&mut self, location: Option<&Segments>) -> Result<(), String> {
        if self.local {
            self.server = location.and_then(node_of).ok_or_else(|| {
                format!(
                    "the class is local, but the requested topology has no {NODE_KEY}; set csi.localVolumes in the \
                     chart, and use volumeBindingMode: WaitForFirstConsumer"
                )
            })?;
        }
        Ok(())
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        match key {
            "replicas" => self.replicas = Some(number(key, value)?),
            "s3Replica" => {
                let checked = check_name("bucket", value);
                checked.map_err(|reason| format!("{key}: {reason}"))?;
                self.s3_replica = Some(value.to_owned());
            }
            "minInSync" => self.min_in_sync = Some(number(key, value)?),
            "stride" if value == "auto" => self.stride = None,
            "stride" if value == "max" => self.stride = Some(limits::STRIDE_WIDEST),
            "stride" => self.stride = Some(number::<u8>(key, value)?.into()),
            "pool" => self.pool = Some(value.parse()?),
            "iopsMax" => self.io_limits.iops_max = Some(iops_limit(key, value)?),
            "bytesPerSecondMax" => self.io_limits.bytes_per_s_max = Some(bytes_limit(key, value)?),
            "durableChecksums" => self.durable_checksums = Some(value.parse()?),
            "local" => self.local = boolean(key, value)?,
            "shard" => {
                let bytes = size::parse(value).map_err(|reason| format!("{key}: {reason}"))?;
                self.shard_bytes = Some(bytes);
            }
            "layout" => {
                self.layout = Some(match value {
                    "ring" => Layout::Ring,
                    "block" => Layout::Block,
                    _ => {
                        return Err(format!(
                            "{key}: {value:?} is not a layout; use ring or block"
                        ));
                    }
                });
            }
            "domain" => self.domain = Some(domain(value)),
            "sectorSize" => {
                let size = value.parse().ok().and_then(SectorSize::from_bytes);
                let unsupported =
                    || format!("{key}: {value:?} is not supported; use \"512\" or \"4096\"");
                self.sector_size = Some(size.ok_or_else(unsupported)?);
            }
            "reserve" if value == "guaranteed" => self.reserve = Reservation::Guaranteed,
            "reserve" => {
                let is_full = boolean(key, value).map_err(|error| error + ", or guaranteed")?;
                self.reserve = if is_full {
                    Reservation::Full
                } else {
                    Reservation::None
                };
            }
            "allowDegraded" => self.needs_all_replicas = !boolean(key, value)?,
            "trash" => self.bypasses_trash = !boolean(key, value)?,
            MIGRATABLE => self.migratable = boolean(key, value)?,
            TRIM => self.trim = Some(boolean(key, value)?),
            ENCRYPTED => self.encrypted = boolean(key, value)?,
            _ => {
                return Err(format!(
                    "a StorageClass has no parameter {key:?}; the valid parameters are {KEYS}"
                ));
            }
        }
        Ok(())
    }

    /// Builds the specification of a new volume of this class.
    pub fn volume(&self, id: VolumeId, name: String, size_bytes: u64, level: Level) -> NewVolume {
        NewVolume {
            allow_degraded: !self.needs_all_replicas && level >= Level(14),
            replicas: self.replicas.unwrap_or(if self.local { 1 } else { 3 }),
            pool: self.pool.clone().unwrap_or_default(),
            server: self.server.clone(),
            iops_max: self.io_limits.iops_max.unwrap_or(0),
            bytes_per_s_max: self.io_limits.bytes_per_s_max.unwrap_or(0),
            s3_replica: self.s3_replica.clone().unwrap_or_default(),
            shard_bytes: self.shard_bytes.unwrap_or(64 << 20),
            layout: self.layout.unwrap_or(Layout::Ring),
            stride: self.stride,
            min_in_sync: self.min_in_sync.unwrap_or(1),
            domain: self.domain.clone().unwrap_or_default(),
            sector_size: match self.sector_size {
                None if self.migratable => SectorSize::Bytes512,
                size => size.unwrap_or_default(),
            },
            reservation: self.reserve,
            durable_checksums: self.durable_checksums.unwrap_or_default(),
            ..NewVolume::new(id, name, size_bytes)
        }
    }
}

/// Builds the volume context, which Kubernetes passes to the node each time a pod gets the volume.
pub fn context(
    is_encrypted: bool,
    trim: Option<bool>,
    is_migratable: bool,
) -> BTreeMap<String, String> {
    let text = is_encrypted.then(|| (ENCRYPTED.to_owned(), "true".to_owned()));
    let trim = trim.map(|trim| (TRIM.to_owned(), trim.to_string()));
    let migratable = is_migratable.then(|| (MIGRATABLE.to_owned(), "true".to_owned()));
    text.into_iter().chain(trim).chain(migratable).collect()
}

/// Builds the publish context, which Kubernetes passes to the node for as long as the volume stays attached.
///
/// An S3 replica records every trimmed range, even one that was never written, so its volume is trimmed only on request.
pub fn publish_context(trim: Option<bool>, has_s3_replica: bool) -> BTreeMap<String, String> {
    [(TRIM.to_owned(), trim.unwrap_or(!has_s3_replica).to_string())].into()
}

/// Reads the trim flag that [`context`] or [`publish_context`] wrote.
pub fn trim(context: &BTreeMap<String, String>) -> Result<Option<bool>, String> {
    let value = context.get(TRIM);
    value.map(|value| boolean(TRIM, value)).transpose()
}

/// Reads the encryption flag that [`context`] wrote. Keys that other components add are ignored.
pub fn is_encrypted(context: &BTreeMap<String, String>) -> Result<bool, String> {
    let value = context.get(ENCRYPTED);
    value.map_or(Ok(false), |value| boolean(ENCRYPTED, value))
}

/// Reads the flag of a migratable class that [`context`] wrote.
pub fn is_migratable(context: &BTreeMap<String, String>) -> Result<bool, String> {
    let value = context.get(MIGRATABLE);
    value.map_or(Ok(false), |value| boolean(MIGRATABLE, value))
}

fn boolean(key: &str, value: &str) -> Result<bool, String> {
    let read = value.parse();
    read.map_err(|_| format!("{key}: {value:?} is neither \"true\" nor \"false\""))
}

/// The parameters of a VolumeAttributesClass: the StorageClass parameters that can change while a volume is in use. An
/// omitted parameter keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes {
    pub replicas: Option<u8>,
    pub min_in_sync: Option<u8>,
    /// Never [`limits::STRIDE_WIDEST`], because the driver could not see that a volume has reached it.
    pub stride: Option<NonZeroU16>,
    pub pool: Option<Pool>,
    pub io_limits: IoLimits,
    pub durable_checksums: Option<DurableChecksums>,
}

impl Attributes {
    pub fn read(parameters: &BTreeMap<String, String>) -> Result<Self, String> {
        let mut attributes = Self::default();
        for (key, value) in parameters
            .iter()
            .filter(|(key, _)| !key.starts_with(SIDECAR_PREFIX))
        {
            match key.as_str() {
                "replicas" => {
                    let replicas: NonZeroU8 = number(key, value)?;
                    attributes.replicas = Some(replicas.get());
                }
                "minInSync" => attributes.min_in_sync = Some(number(key, value)?),
                "stride" => attributes.stride = Some(number::<NonZeroU8>(key, value)?.into()),
                "durableChecksums" => attributes.durable_checksums = Some(value.parse()?),
                "pool" => attributes.pool = Some(value.parse()?),
                "iopsMax" => attributes.io_limits.iops_max = Some(iops_limit(key, value)?),
                "bytesPerSecondMax" => {
                    attributes.io_limits.bytes_per_s_max = Some(bytes_limit(key, value)?);
                }
                _ => {
                    return Err(format!(
                        "a VolumeAttributesClass has no parameter {key:?}; the valid parameters are replicas, \
                         minInSync, stride, pool, iopsMax, bytesPerSecondMax and durableChecksums"
                    ));
                }
            }
        }
        Ok(attributes)
    }

    /// Returns whether the attributes set the number of replicas or the stride.
    pub const fn changes_replication(&self) -> bool {
        self.replicas.is_some() || self.stride.is_some()
    }

    /// Applies the attributes to the class, so that a new volume is created with them.
    pub fn apply_to(&self, class: &mut Class) {
        class.replicas = self.replicas.or(class.replicas);
        class.min_in_sync = self.min_in_sync.or(class.min_in_sync);
        class.stride = self.stride.map(Into::into).or(class.stride);
        class.pool = self.pool.clone().or(class.pool.take());
        class.durable_checksums = self.durable_checksums.or(class.durable_checksums);
        let (new, old) = (self.io_limits, class.io_limits);
        class.io_limits = IoLimits {
            iops_max: new.iops_max.or(old.iops_max),
            bytes_per_s_max: new.bytes_per_s_max.or(old.bytes_per_s_max),
        };
    }
}

/// Builds the labels that let an operator find the claim and namespace of a volume. Values are truncated to the length
/// that metad accepts.
pub fn labels(parameters: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let label = |(added, label): (&str, &str)| {
        let value = parameters.get(added).filter(|value| !value.is_empty())?;
        let cut = value.floor_char_boundary(limits::NAME_BYTES_MAX);
        Some((label.to_owned(), value[..cut].to_owned()))
    };
    LABELS.into_iter().filter_map(label).collect()
}

fn number<N: std::str::FromStr>(key: &str, value: &str) -> Result<N, String> {
    let number = value.parse();
    number.map_err(|_| {
        format!(
            "{key}: {value:?} is not a valid number for this parameter; use a number such as \"2\""
        )
    })
}

fn iops_limit(key: &str, value: &str) -> Result<u64, String> {
    let invalid = |_| format!("{key}: {value:?} is not a whole number; use one such as \"5000\"");
    let iops = value.parse::<u64>().map_err(invalid)?;
    check_io_limits(iops, 0).map_err(|reason| format!("{key}: {reason}"))?;
    Ok(iops)
}

fn bytes_limit(key: &str, value: &str) -> Result<u64, String> {
    let bytes = size::parse(value).map_err(|reason| format!("{key}: {reason}"))?;
    check_io_limits(0, bytes).map_err(|reason| format!("{key}: {reason}"))?;
    Ok(bytes)
}

/// Parses a failure domain in the form that `ubsctl` accepts and metad reports.
pub(super) fn domain(value: &str) -> Domain {
    match value {
        "store" => Domain::Store,
        "server" => Domain::Server,
        label => Domain::Label(label.strip_prefix("label:").unwrap_or(label).to_owned()),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        pairs.iter().map(owned).collect()
    }

    #[test]
    fn a_storage_class_accepts_the_options_of_ubsctl() {
        let class = Class::read(&map(&[
            ("s3Replica", "site"),
            ("replicas", "2"),
            ("minInSync", "2"),
            ("shard", "16MiB"),
            ("stride", "4"),
            ("layout", "block"),
            ("domain", "rack"),
            ("sectorSize", "512"),
            ("encrypted", "true"),
            ("csi.storage.k8s.io/pv/name", "pvc-1"),
        ]))
        .unwrap();
        let new = class.volume(VolumeId([1; 16]), "v".into(), 1 << 30, Level::NEWEST);
        assert_eq!((new.replicas, new.min_in_sync), (2, 2));
        assert_eq!((new.shard_bytes, new.stride), (16 << 20, Some(4)));
        assert_eq!(new.sector_size, SectorSize::Bytes512);
        assert_eq!(new.layout, Layout::Block);
        assert_eq!(new.s3_replica, "site");
        assert_eq!(new.domain, Domain::Label("rack".into()));
        assert_eq!(
            is_encrypted(&context(class.encrypted, None, false)),
            Ok(true)
        );
        assert_eq!(is_encrypted(&context(false, None, false)), Ok(false));
    }

    #[test]
    fn a_volume_with_an_s3_replica_is_trimmed_only_on_request() {
        for (parameters, has_s3_replica, is_trimmed) in [
            (map(&[]), false, true),
            (map(&[]), true, false),
            (map(&[("trim", "false")]), false, false),
            (map(&[("trim", "true")]), true, true),
        ] {
            let stored = context(false, Class::read(&parameters).unwrap().trim, false);
            let published = publish_context(trim(&stored).unwrap(), has_s3_replica);
            assert_eq!(trim(&published), Ok(Some(is_trimmed)), "{parameters:?}");
        }
    }

    /// Each parameter has an effect with each of these values. A new key in `KEYS` needs an example here.
    #[test]
    fn the_interface_keeps_parameters_and_names() {
        let examples = [
            ("s3Replica", "site"),
            ("replicas", "2"),
            ("minInSync", "2"),
            ("shard", "16MiB"),
            ("stride", "4"),
            ("stride", "max"),
            ("pool", "hdd"),
            ("iopsMax", "5000"),
            ("bytesPerSecondMax", "200MiB"),
            ("local", "true"),
            ("migratable", "true"),
            ("layout", "ring"),
            ("layout", "block"),
            ("domain", "store"),
            ("domain", "server"),
            ("domain", "rack"),
            ("domain", "label:rack"),
            ("sectorSize", "512"),
            ("sectorSize", "4096"),
            ("reserve", "true"),
            ("allowDegraded", "false"),
            ("trash", "false"),
            ("trim", "false"),
            ("trim", "true"),
            ("encrypted", "true"),
            ("durableChecksums", "on"),
        ];
        for key in KEYS.split(", ") {
            assert!(
                examples.iter().any(|(known, _)| *known == key),
                "{key} has no example"
            );
        }
        let mut there = interface::Lines::new();
        for (key, value) in examples {
            let parameters = map(&[(key, value)]);
            if Class::read(&parameters).is_ok_and(|class| class != Class::default()) {
                there.insert(format!("StorageClass {key}: {value}"));
            }
            if Attributes::read(&parameters).is_ok_and(|read| read != Attributes::default()) {
                there.insert(format!("VolumeAttributesClass {key}: {value}"));
            }
        }
        there.extend(
            context(true, Some(false), true)
                .iter()
                .map(|(key, value)| format!("volumeAttributes {key}: {value}")),
        );
        there.extend(LABELS.map(|(key, label)| format!("volume label {label} from {key}")));
        there.insert(format!("driver {}", crate::DRIVER));
        there.insert(format!("topology key {}", crate::TOPOLOGY));
        interface::assert_compatible("csi-parameters.txt", &there);
    }

    #[test]
    fn errors_name_the_invalid_parameter_and_the_valid_choices() {
        for (key, value, text) in [
            ("replica", "2", "minInSync"),
            ("replicas", "two", "replicas"),
            ("replicas", "300", "replicas"),
            ("s3Replica", "", "s3Replica"),
            ("s3Replica", "s3://safe", "s3Replica"),
            ("shard", "64Q", "shard"),
            ("layout", "raid5", "ring"),
            ("sectorSize", "1024", "4096"),
            ("encrypted", "yes", "true"),
            ("migratable", "live", "true"),
            ("trim", "daily", "true"),
            ("reserve", "10Gi", "true"),
            ("pool", "hard disks", "letters"),
            ("iopsMax", "99", "100"),
            ("iopsMax", "-1", "5000"),
            ("bytesPerSecondMax", "8MB", "MiB"),
            ("local", "node1", "true"),
        ] {
            let reason = Class::read(&map(&[(key, value)])).unwrap_err();
            assert!(
                reason.contains(text) && reason.contains(value) || reason.contains(key),
                "{reason}"
            );
        }
        for (key, value, text) in [
            ("iops", "5", "minInSync"),
            ("layout", "ring", "stride"),
            ("local", "true", "pool"),
            ("stride", "max", "number"),
            ("stride", "65535", "number"),
            ("iopsMax", "99", "100"),
            ("replicas", "two", "\"two\""),
            ("stride", "0", "\"0\""),
        ] {
            let reason = Attributes::read(&map(&[(key, value)])).unwrap_err();
            assert!(reason.contains(text) && reason.contains(key), "{reason}");
        }
    }

    #[test]
    fn attributes_override_the_storage_class_of_a_new_volume() {
        let attributes = Attributes::read(&map(&[
            ("replicas", "2"),
            ("stride", "6"),
            ("csi.storage.k8s.io/pvc/name", "data"),
        ]))
        .unwrap();
        let mut class = Class {
            replicas: Some(3),
            min_in_sync: Some(2),
            ..Class::default()
        };
        attributes.apply_to(&mut class);
        let new = class.volume(VolumeId([1; 16]), "v".into(), 1 << 30, Level::NEWEST);
        assert_eq!((new.replicas, new.min_in_sync, new.stride), (2, 2, Some(6)));
        assert_eq!(Attributes::read(&map(&[])), Ok(Attributes::default()));
    }

    /// Parses lines such as `  replicas: "3"` below `parameters:`.
    fn parameters(object: &str) -> BTreeMap<String, String> {
        let (_, below) = object.split_once("parameters:\n").unwrap();
        let lines = below.lines().filter_map(|line| line.split_once(": "));
        let lines = lines.map(|(key, value)| (key.trim().into(), value.trim_matches('"').into()));
        lines.collect()
    }

    #[test]
    fn the_classes_in_the_manifests_are_valid() {
        let classes = include_str!("../../../deploy/kubernetes/classes.yaml");
        let mut seen = 0;
        for object in classes.split("\n---\n") {
            let parameters = parameters(object);
            if object.contains("kind: VolumeAttributesClass") {
                let attributes = Attributes::read(&parameters).unwrap();
                assert!(attributes.min_in_sync.is_some());
            } else {
                assert!(Class::read(&parameters).unwrap().replicas.is_some());
            }
            seen += 1;
        }
        assert_eq!(seen, 4);
    }

    #[test]
    fn a_volume_is_labelled_with_its_claim_and_namespace() {
        let long = "n".repeat(200);
        let labels = labels(&map(&[
            ("csi.storage.k8s.io/pvc/name", &long),
            ("csi.storage.k8s.io/pvc/namespace", "shop"),
            ("csi.storage.k8s.io/pv/name", "pvc-1"),
        ]));
        assert_eq!(
            labels,
            map(&[("claim", &long[..63]), ("namespace", "shop")])
        );
    }
}
