//! Computes digests of volumes and snapshots for the format compatibility tests, and reads and writes the file that
//! lists the expected digests next to the data of each release in `tests/stored`.

use control_api::Filter;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba, VolumeId};
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::str::FromStr;
use store::{OfflineStore, SliceState};
use testcluster::programs::{Programs, SERVERS};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_128;

/// A volume, or a snapshot of one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Content {
    /// `VOLUME` or `VOLUME@SNAPSHOT`.
    pub(super) name: String,
    pub(super) volume: VolumeId,
    /// Zero stands for the head.
    pub(super) generation: Generation,
}

/// The digest of each volume and snapshot. The text form has one line for each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Contents(pub(super) BTreeMap<Content, u128>);

impl fmt::Display for Contents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (of, digest) in &self.0 {
            let (volume, generation) = (of.volume, of.generation.0);
            writeln!(f, "{} {volume} {generation} {digest:032x}", of.name)?;
        }
        Ok(())
    }
}

impl FromStr for Contents {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let line = |line: &str| {
            let wrong = || format!("{line:?} is not NAME UUID GENERATION DIGEST");
            let [name, volume, generation, digest] = *line.split(' ').collect::<Vec<_>>() else {
                return Err(wrong());
            };
            let volume: Uuid = volume.parse().map_err(|_| wrong())?;
            let of = Content {
                name: name.into(),
                volume: VolumeId(volume.into_bytes()),
                generation: Generation(generation.parse().map_err(|_| wrong())?),
            };
            Ok((of, u128::from_str_radix(digest, 16).map_err(|_| wrong())?))
        };
        text.lines().map(line).collect::<Result<_, _>>().map(Self)
    }
}

pub(super) fn digest(bytes: &[u8]) -> u128 {
    xxh3_128(bytes)
}

/// Lists the volumes and snapshots that metad knows. Views are left out, because they have no data of their own.
pub(super) async fn known(it: &Programs) -> Vec<Content> {
    let volumes = it.metad.client.volumes(Filter::default()).await.unwrap();
    let snapshots = it.metad.client.snapshots(Filter::default()).await.unwrap();
    let own = volumes.list.into_iter().filter(|v| v.shows.is_empty());
    let heads = own.map(|v| Content {
        name: v.name,
        volume: v.id,
        generation: Generation(0),
    });
    let kept = snapshots.list.into_iter().map(|s| Content {
        name: format!("{}@{}", s.volume_name, s.name),
        volume: s.volume,
        generation: s.generation,
    });
    heads.chain(kept).collect()
}

/// The stores of a stopped cluster.
pub(super) struct Stores(Vec<OfflineStore>);

impl Stores {
    pub(super) fn open(it: &Programs) -> Self {
        let open = |number| OfflineStore::open(&it.store(number)).unwrap();
        Self(SERVERS.map(open).collect())
    }

    /// Reads a whole volume or snapshot, and checks that all replicas of each shard are equal.
    pub(super) fn read(&self, of: &Content) -> Vec<u8> {
        let slice = |store: &OfflineStore| store.slices().find(|s| s.spec.volume == of.volume);
        let slices = self
            .0
            .iter()
            .filter_map(|store| Some((store, slice(store)?)));
        let slices: Vec<(&OfflineStore, SliceState)> = slices.collect();
        assert!(!slices.is_empty(), "{}: no store has it", of.name);
        let spec = slices[0].1.spec;
        let mut all = Vec::new();
        for start in (0..spec.size_blocks).step_by(EXTENT_BLOCKS as usize) {
            let range = BlockRange::new(Lba(start), Blocks(EXTENT_BLOCKS)).unwrap();
            let shard = spec.shape.shard_of(Lba(start));
            let holders = slices.iter().filter(|(_, slice)| {
                assert!(!slice.incomplete, "{}: {slice:?}", of.name);
                spec.shape.holds(slice.spec.position, shard)
            });
            let mut held = holders.map(|(store, slice)| {
                let mut bytes = vec![0; (EXTENT_BLOCKS * BLOCK_BYTES) as usize];
                let read = store.read_in(slice.spec.nsid, of.generation, range, &mut bytes);
                read.unwrap_or_else(|e| panic!("{} at {start}: {e}", of.name));
                bytes
            });
            let first = held.next().expect("every shard has a store");
            assert!(held.all(|other| other == first), "{} at {start}", of.name);
            all.extend(first);
        }
        all
    }

    pub(super) fn digests(&self, of: impl IntoIterator<Item = Content>) -> Contents {
        let one = |of: Content| {
            let digest = digest(&self.read(&of));
            (of, digest)
        };
        Contents(of.into_iter().map(one).collect())
    }
}

/// Loads a list of digests from a file.
pub(super) fn recorded(path: &Path) -> Contents {
    let text = std::fs::read_to_string(path);
    let text = text.unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    text.parse()
        .unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// Expected digests by kind and name. Their file has one `KIND NAME DIGEST` per line.
pub(super) struct Digests(BTreeMap<(String, String), u128>);

impl Digests {
    pub(super) fn load(path: &Path) -> Self {
        let text = std::fs::read_to_string(path).unwrap();
        let digests = text.lines().map(|line| {
            let words: Vec<&str> = line.split(' ').collect();
            let digest = u128::from_str_radix(words[2], 16).unwrap();
            ((words[0].to_owned(), words[1].to_owned()), digest)
        });
        Self(digests.collect())
    }

    /// Returns the names and digests of one kind.
    pub(super) fn of(&self, kind: &str) -> Vec<(&str, u128)> {
        let of_kind = self.0.iter().filter(|((other, _), _)| other == kind);
        let found: Vec<_> = of_kind
            .map(|((_, name), digest)| (name.as_str(), *digest))
            .collect();
        assert!(!found.is_empty(), "no digest of the kind {kind} is listed");
        found
    }
}
