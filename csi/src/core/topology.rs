//! Decides which nodes can use the volumes of a cluster, and which node a local volume is for.
//!
//! kubelet copies the topology that the node plugin reports to the labels of its node. It never removes such a label,
//! and refuses to register a driver that reports another value for it.

use crate::TOPOLOGY;
use std::collections::BTreeMap;
use uuid::Uuid;

pub type Segments = BTreeMap<String, String>;

/// The topology key that holds the name of a node. No volume requires it.
pub const NODE_KEY: &str = "csi.ublkstor.io/node";
/// The longest value that Kubernetes accepts for a label.
const LABEL_BYTES_MAX: usize = 63;

/// The label by which a node shows which cluster it belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum TopologyKey {
    /// csi.ublkstor.io/cluster=UUID, which the volumes of release 0.2 require. A node cannot join another cluster until
    /// the label is removed.
    Shared,
    /// csi.ublkstor.io/cluster-UUID=true, which does not conflict with the label of an earlier cluster.
    PerCluster,
}

impl TopologyKey {
    /// A volume is accessible from nodes with either label.
    pub const ALL: [Self; 2] = [Self::Shared, Self::PerCluster];

    pub fn segments(self, cluster: Uuid) -> Segments {
        match self {
            Self::Shared => [(TOPOLOGY.to_owned(), cluster.to_string())].into(),
            Self::PerCluster => [(format!("{TOPOLOGY}-{cluster}"), "true".to_owned())].into(),
        }
    }
}

/// Returns whether the cluster's volumes are accessible from a location. One that names no cluster restricts nothing.
pub fn is_accessible_from(cluster: Uuid, location: &Segments) -> bool {
    let ours = TopologyKey::ALL.map(|key| key.segments(cluster));
    let mut ours = ours.iter().flatten();
    ours.any(|(key, value)| location.get(key) == Some(value))
        || !location.keys().any(|key| key.starts_with(TOPOLOGY))
}

/// Returns the segment that names a node. A name that is too long for a label has none, because kubelet could not
/// register the driver. No server can have such a name.
pub fn node_segment(name: &str) -> Option<(String, String)> {
    let is_valid = (1..=LABEL_BYTES_MAX).contains(&name.len());
    is_valid.then(|| (NODE_KEY.to_owned(), name.to_owned()))
}

/// Returns the node that a location names.
pub fn node_of(location: &Segments) -> Option<String> {
    location
        .get(NODE_KEY)
        .filter(|name| !name.is_empty())
        .cloned()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_node_reports_only_a_name_that_fits_a_label() {
        for (length, is_reported) in [(0, false), (63, true), (64, false)] {
            let name = "n".repeat(length);
            let location: Segments = node_segment(&name).into_iter().collect();
            assert_eq!(node_of(&location), is_reported.then_some(name));
            assert!(is_accessible_from(Uuid::nil(), &location));
        }
    }

    #[test]
    fn the_keys_of_two_clusters_do_not_conflict() {
        let (old, new) = (Uuid::from_u128(1), Uuid::from_u128(2));
        let mut labels = Segments::new();
        assert!(is_accessible_from(new, &labels));
        labels.extend(
            TopologyKey::ALL
                .into_iter()
                .flat_map(|key| key.segments(old)),
        );
        assert!(!is_accessible_from(new, &labels));
        for (key, value) in TopologyKey::PerCluster.segments(new) {
            let (_, name) = key.split_once('/').unwrap();
            assert!(name.len() <= 63, "Kubernetes refuses the label {key}");
            assert_eq!(labels.insert(key, value), None);
        }
        assert!(is_accessible_from(new, &labels));
    }
}
