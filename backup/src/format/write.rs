//! Makes a point: sends what has changed, then maps of it, and the point last.

use super::map::{Entry, Piece};
use super::merge;
use super::point::{self, Layer, Point, Snapshot, Volume};
use super::read::Reader;
use super::send::{Maps, Sender, put};
use super::{BackupError, Object, Turn, Vault, pack};
use bucket::frame::{self, HEADER_BYTES, Header, Kind};
use bucket::{Bucket, Fault};
use shardmap::dirty::BlockSet;
use shardmap::units::BLOCK_BYTES;

/// How large things become. Others than the default are for tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// A pack, at most.
    pub pack_bytes: usize,
    /// Entries of a map, but for what its last page has more.
    pub map_entries: usize,
    /// Layers of a point before they are merged.
    pub layers: usize,
    /// Objects on their way at a time.
    pub sending: usize,
}

impl Default for Sizes {
    fn default() -> Self {
        Self {
            pack_bytes: 8 << 20,
            map_entries: 1 << 17,
            layers: 16,
            sending: 4,
        }
    }
}

/// A point that is being made.
pub struct Writer<'a, B> {
    turn: &'a Turn<'a, B>,
    vault: Vault,
    sizes: Sizes,
    /// What it looks through to.
    base: Vec<Layer>,
    resent: Option<BlockSet>,
    sender: Sender<'a, B>,
    pack: Vec<u8>,
    packs: u32,
    maps: Maps,
}

impl<B> std::fmt::Debug for Writer<'_, B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Writer({} packs)", self.packs)
    }
}

impl<'a, B: Bucket> Writer<'a, B> {
    /// Begins. `base`: a point that counts, has the same key, and is what changes are told against; without it, all that
    /// is not zero is to be sent.
    pub async fn begin(
        turn: &'a Turn<'a, B>,
        vault: &Vault,
        sizes: Sizes,
        base: Option<&Point>,
    ) -> Result<Self, BackupError> {
        let base = base.cloned();
        let resent = match &base {
            Some(point) if point.layers.len() >= sizes.layers => {
                let reader =
                    Reader::of(turn.bucket, turn.place, point.clone(), vault.clone()).await?;
                Some(merge::to_send_anew(turn.bucket, &turn.place, &reader).await?)
            }
            Some(_) | None => None,
        };
        let to = (turn.place, turn.job);
        Ok(Self {
            turn,
            vault: vault.clone(),
            sizes,
            base: base.map_or(Vec::new(), |point| point.layers),
            resent,
            sender: Sender::new(turn.bucket, sizes.sending),
            pack: Vec::new(),
            packs: 0,
            maps: Maps::new(to, vault.clone(), sizes.map_entries, 0),
        })
    }

    /// Blocks to add besides those that have changed: what the bucket has of them wastes space there.
    pub fn resent(&self) -> Option<&BlockSet> {
        self.resent.as_ref()
    }

    /// Adds blocks of an extent (bit i of `blocks` is block i) with what they hold, extents in ascending order.
    pub async fn add(&mut self, extent: u64, blocks: u16, data: &[u8]) -> Result<(), BackupError> {
        let block_bytes = BLOCK_BYTES as usize;
        assert_eq!(data.len(), blocks.count_ones() as usize * block_bytes);
        let each = (0..16).filter(|block| blocks >> block & 1 == 1);
        let each = each.zip(data.chunks(block_bytes));
        let zero = each.filter(|(_, bytes)| bytes.iter().all(|byte| *byte == 0));
        let zero = zero.fold(0, |all, (block, _)| all | 1_u16 << block);
        let held = blocks & !zero;
        let piece = if held == 0 {
            None
        } else {
            let data = pack::choose(&data.to_vec().into(), blocks, held);
            Some(self.pack(extent, held, &data).await?)
        };
        // Without a base nothing is to be hidden.
        let zero = if self.base.is_empty() { 0 } else { zero };
        let entry = Entry {
            extent,
            zero,
            piece,
        };
        if entry.known() != 0
            && let Some(map) = self.maps.push(&entry)
        {
            self.sender.send(map).await?;
        }
        self.sender.look()
    }

    async fn pack(&mut self, extent: u64, blocks: u16, data: &[u8]) -> Result<Piece, BackupError> {
        if pack::is_full(&self.pack, self.sizes.pack_bytes) {
            self.end_pack().await?;
        }
        if self.pack.is_empty() {
            let salt = self.vault.mark();
            let header = Header {
                salt,
                ..Header::plain(Kind::Pack, self.turn.place.cluster)
            };
            self.pack = frame::begin(&header);
        }
        let name = self
            .turn
            .place
            .name(self.turn.job, Object::Pack(self.packs));
        let frame = pack::append(
            &mut self.pack,
            &self.vault.seal(&name),
            extent,
            blocks,
            data,
        );
        Ok(Piece {
            job: self.turn.job,
            pack: self.packs,
            frame,
            blocks,
        })
    }

    async fn end_pack(&mut self) -> Result<(), BackupError> {
        if self.pack.len() <= HEADER_BYTES {
            return Ok(());
        }
        let name = self
            .turn
            .place
            .name(self.turn.job, Object::Pack(self.packs));
        self.packs += 1;
        let object = frame::finish(std::mem::take(&mut self.pack));
        self.sender.send((name, object)).await
    }

    /// Bytes that were handed to the bucket.
    pub fn sent_bytes(&self) -> u64 {
        self.sender.sent_bytes
    }

    /// Writes maps and point. When this returns, it counts; then [`Turn::rest`].
    pub async fn finish(
        mut self,
        volume: Volume,
        snapshot: Snapshot,
    ) -> Result<Point, BackupError> {
        self.end_pack().await?;
        if let Some(map) = self.maps.end() {
            self.sender.send(map).await?;
        }
        self.sender.finish().await?;
        let turn = self.turn;
        let (next_map, new) = self.maps.finish();
        let mut point = Point {
            volume,
            snapshot,
            sent_bytes: 0,
            layers: vec![new],
        };
        point.layers.append(&mut self.base);
        if self.resent.is_some() {
            let reader =
                Reader::of(turn.bucket, turn.place, point.clone(), self.vault.clone()).await?;
            let to = (turn.place, turn.job);
            let maps = Maps::new(to, self.vault.clone(), self.sizes.map_entries, next_map);
            let old = merge::below_newest(&reader, maps, &mut self.sender).await?;
            point.layers.truncate(1);
            point.layers.push(old);
        }
        point.layers.retain(|layer| !layer.maps.is_empty());
        point.sent_bytes = self.sender.sent_bytes;
        turn.confirm().await?;
        let name = turn.place.name(turn.job, Object::Point);
        let object = point::write(
            Kind::Point,
            turn.place.cluster,
            (&name, &self.vault),
            &point,
        );
        // From now on it counts, and others may give it up.
        let counts = async {
            put(turn.bucket, name, object).await?;
            turn.confirm().await
        };
        match counts.await {
            Err(BackupError::TakenOver | BackupError::Bucket(Fault::NotThere(_))) => {
                return Err(BackupError::GivenUp);
            }
            done => done?,
        }
        Ok(point)
    }
}
