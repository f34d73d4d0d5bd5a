//! Chooses the options of a restored volume: those that the backup records, unless the operator overrides them.

use crate::format::Volume;
use crate::jobs::JobError;
use control_state::limits::LABELS_MAX;
use control_state::{Domain, NewVolume, Pool, check_name};
use shardmap::device::SectorSize;
use shardmap::map::Layout;
use shardmap::units::{BLOCK_BYTES, VolumeId};
use std::collections::BTreeMap;

/// Options that replace those of the backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overrides {
    pub size_bytes: Option<u64>,
    pub replicas: Option<u8>,
    pub min_in_sync: Option<u8>,
    pub shard_bytes: Option<u64>,
    pub layout: Option<Layout>,
    pub stride: Option<u16>,
    pub domain: Option<Domain>,
    pub sector_size: Option<SectorSize>,
    pub pool: Option<Pool>,
    /// See [`NewVolume::server`]. Backups do not record it.
    pub server: String,
    /// For both limits, 0 removes the recorded one.
    pub iops_max: Option<u64>,
    pub bytes_per_s_max: Option<u64>,
    /// Added to the labels of the backup. An empty value removes a label.
    pub labels: Vec<(String, String)>,
}

/// Checks labels that are set only after a long copy, so that metad does not refuse them then.
pub fn check_labels(labels: &BTreeMap<String, String>) -> Result<(), JobError> {
    if labels.len() > LABELS_MAX {
        return Err(JobError::Usage(format!(
            "the volume would have {} labels; use at most {LABELS_MAX}",
            labels.len()
        )));
    }
    for (key, value) in labels {
        let checked = check_name("label", key).and_then(|()| check_name("label value", value));
        checked.map_err(|reason| JobError::Usage(reason.to_string()))?;
    }
    Ok(())
}

fn stored_domain(text: &str) -> Domain {
    match text {
        "store" => Domain::Store,
        "server" => Domain::Server,
        label => Domain::Label(label.strip_prefix("label:").unwrap_or(label).to_owned()),
    }
}

impl Overrides {
    pub(super) fn volume(
        &self,
        stored: &Volume,
        id: VolumeId,
        name: &str,
    ) -> Result<NewVolume, JobError> {
        let stored_bytes = stored.size_blocks * u64::from(BLOCK_BYTES);
        let size_bytes = self.size_bytes.unwrap_or(stored_bytes);
        if size_bytes < stored_bytes {
            return Err(JobError::Usage(format!(
                "--size is {size_bytes} bytes, but the backup is of a volume of {stored_bytes}; omit --size, or \
                 raise it"
            )));
        }
        let (default, options) = (NewVolume::new(id, name, size_bytes), &stored.options);
        let replicas = self.replicas.unwrap_or(stored.replicas);
        let min_in_sync = options.min_in_sync.map(|stored| stored.min(replicas));
        // The recorded stride applies only to the recorded number of replicas.
        let stride = options.stride.filter(|_| replicas == stored.replicas);
        let domain = options.domain.as_deref().map(stored_domain);
        Ok(NewVolume {
            replicas,
            min_in_sync: (self.min_in_sync.or(min_in_sync)).unwrap_or(default.min_in_sync),
            shard_bytes: self.shard_bytes.unwrap_or(stored.shard_bytes),
            layout: self.layout.or(options.layout).unwrap_or(default.layout),
            stride: self.stride.or(stride),
            domain: (self.domain.clone().or(domain)).unwrap_or_else(|| default.domain.clone()),
            sector_size: self.sector_size.unwrap_or(stored.sector_size),
            pool: self.pool.as_ref().unwrap_or(&options.pool).clone(),
            server: self.server.clone(),
            iops_max: self.iops_max.or(options.iops_max).unwrap_or(0),
            bytes_per_s_max: self
                .bytes_per_s_max
                .or(options.bytes_per_s_max)
                .unwrap_or(0),
            ..default
        })
    }

    pub(super) fn labels(&self, stored: &Volume) -> BTreeMap<String, String> {
        let mut labels = stored.options.labels.clone();
        labels.extend(self.labels.iter().cloned());
        labels.retain(|_, value| !value.is_empty());
        labels
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::format::VolumeOptions;

    const ID: VolumeId = VolumeId([1; 16]);

    fn pair(key: &str, value: &str) -> (String, String) {
        (key.into(), value.into())
    }

    fn stored() -> Volume {
        Volume {
            replicas: 2,
            sector_size: SectorSize::Bytes512,
            options: VolumeOptions {
                domain: Some("label:rack".into()),
                stride: Some(4),
                min_in_sync: Some(2),
                layout: Some(Layout::Block),
                labels: [pair("app", "db"), pair("tier", "gold")].into(),
                pool: "hdd".parse().unwrap(),
                iops_max: Some(500),
                bytes_per_s_max: Some(8 << 20),
            },
            ..crate::test_backups::volume(2048)
        }
    }

    #[test]
    fn every_recorded_option_is_restored() {
        let expected = NewVolume {
            replicas: 2,
            min_in_sync: 2,
            shard_bytes: stored().shard_bytes,
            layout: Layout::Block,
            stride: Some(4),
            domain: Domain::Label("rack".into()),
            sector_size: SectorSize::Bytes512,
            pool: "hdd".parse().unwrap(),
            iops_max: 500,
            bytes_per_s_max: 8 << 20,
            ..NewVolume::new(ID, "w", 8 << 20)
        };
        let none = Overrides::default();
        assert_eq!(none.volume(&stored(), ID, "w").unwrap(), expected);
        assert_eq!(none.labels(&stored()), stored().options.labels);
    }

    #[test]
    fn fewer_replicas_do_not_conflict_with_the_recorded_minimum_and_stride() {
        let overrides = Overrides {
            replicas: Some(1),
            labels: vec![pair("tier", ""), pair("copy", "yes")],
            ..Overrides::default()
        };
        let new = overrides.volume(&stored(), ID, "w").unwrap();
        assert_eq!((new.replicas, new.min_in_sync, new.stride), (1, 1, None));
        let labels = [pair("app", "db"), pair("copy", "yes")];
        assert_eq!(overrides.labels(&stored()), labels.into());
    }

    #[test]
    fn options_without_a_pool_and_limits_are_stored_as_in_release_0_3() {
        let text = r#"{"domain":"server","stride":3,"minInSync":1,"layout":null,"labels":{}}"#;
        let options: VolumeOptions = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&options).unwrap(), text);
    }

    #[test]
    fn a_size_below_that_of_the_backup_is_refused() {
        let overrides = Overrides {
            size_bytes: Some(4 << 20),
            ..Overrides::default()
        };
        let refused = overrides.volume(&stored(), ID, "w");
        assert!(matches!(refused, Err(JobError::Usage(_))));
    }
}
