//! Tests of reads and exports, on real stores in files.

mod exports;
mod lost_write;
mod reads;
mod stored;
mod writer;

use crate::{BlockSource as _, Disks, ReadOptions, Selection, Target, VolumeReader, catalog};
use std::path::Path;

const OPTIONS: ReadOptions = ReadOptions {
    sector_size: 4096,
    accept_unverified: false,
};

fn open<P: AsRef<Path>>(paths: &[P], target: Target, options: ReadOptions) -> VolumeReader {
    let disks = Disks::open(paths).unwrap();
    let selection = Selection::of(&catalog::volumes(&disks), target).unwrap();
    VolumeReader::new(disks, selection, options)
}

/// Reads one block into a buffer that is not zero.
fn read_block(reader: &mut VolumeReader, lba: u64) -> Result<[u8; 4096], String> {
    let mut block = [0xee; 4096];
    let result = reader.read_at(lba * 4096, &mut block);
    result.map(|()| block).map_err(|error| error.to_string())
}
