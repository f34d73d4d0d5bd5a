//! Reports the S3 replicas that have no backup or no gateway, or whose gateway cannot use the bucket.

use super::finding::{Finding, Level};
use crate::s3_replica::{problems, state};
use crate::text::some_names;
use control_api::VolumeView;
use std::collections::BTreeMap;

/// Returns one finding for all affected S3 replicas that have the same bucket and state, because an outage of a bucket
/// may affect thousands.
pub(super) fn findings(volumes: &[VolumeView], now_unix_ms: u64) -> Vec<Finding> {
    let mut groups: BTreeMap<_, Vec<&VolumeView>> = BTreeMap::new();
    for v in volumes
        .iter()
        .filter(|v| !problems(v, now_unix_ms).is_empty())
    {
        let replica = v.s3_replica.as_ref();
        let key = replica.map(|replica| (&replica.bucket, state(replica), replica.damaged));
        groups.entry(key).or_default().push(v);
    }
    let finding = |volumes: Vec<&VolumeView>| {
        let (first, others) = volumes.split_first()?;
        let (causes, remedies): (Vec<String>, Vec<String>) = problems(first, now_unix_ms)
            .into_iter()
            .map(|problem| (problem.description, problem.remedy))
            .unzip();
        let mut found = format!("volume {}: {}", first.name, causes.join("; "));
        if !others.is_empty() {
            found += &format!("; also affected: {}", some_names(others));
        }
        let remedy = remedies.join("; ");
        Some(Finding::new(Level::Warning, "s3-replica", found, remedy))
    };
    groups.into_values().filter_map(finding).collect()
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::with_s3_replica;
    use control_api::S3ReplicaState;

    #[test]
    fn an_outage_of_a_bucket_is_one_finding() {
        let mut volumes = vec![with_s3_replica(S3ReplicaState::InSync); 8];
        assert_eq!(findings(&volumes, 0), []);
        for replica in volumes.iter_mut().flat_map(|v| &mut v.s3_replica) {
            replica.problem = "bucket site does not answer; check its server".into();
        }
        let [found] = &findings(&volumes, 0)[..] else {
            panic!("expected one finding");
        };
        assert!(found.found.contains("does not answer; also affected: v, "));
        assert_eq!(found.remedy, "check its server");
    }
}
