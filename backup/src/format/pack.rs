//! Packs are the objects that hold a backup's data, as frames of changed blocks. Each frame is compressed and encrypted
//! separately, so that it can be read without the others.

use super::cipher::ObjectCipher;
use bucket::frame::TRAILER_BYTES;
use bytes::Bytes;
use shardmap::units::{BLOCK_BYTES, EXTENT_BYTES};
use std::borrow::Cow;
use std::cell::RefCell;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};
use zstd::bulk::Compressor;

/// Compression must save at least 1/`SAVING_DIVISOR` of the size.
const SAVING_DIVISOR: usize = 16;
const ZSTD_LEVEL: i32 = 1;

/// The header of a frame, 24 bytes. The blocks follow in ascending order, compressed if that saves enough.
///
/// With a key, pack version 2 encrypts the header and the blocks together. Version 1 encrypted only the blocks.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct FrameHeader {
    checksum: U32, // CRC32C of the rest of the header and the payload
    length: U32,   // length of the payload
    extent: U64,
    blocks: U16, // bit i: block i of the extent
    codec: U16,
    reserved: U32,
}

pub(super) const FRAME_HEADER_BYTES: usize = size_of::<FrameHeader>();
const _: () = assert!(FRAME_HEADER_BYTES == 24);

/// The maximum size of a frame: an incompressible extent, encrypted.
pub(super) const FRAME_BYTES_MAX: usize = FRAME_HEADER_BYTES + EXTENT_BYTES as usize + 16;

/// The maximum space that one block takes in a pack: alone in its frame, uncompressed and encrypted.
pub(super) const BLOCK_BYTES_MAX: u64 = (FRAME_HEADER_BYTES + BLOCK_BYTES as usize + 16) as u64;

/// How bytes are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Codec {
    Raw = 0,
    Zstd = 1,
}

impl Codec {
    pub(super) fn read(number: u16) -> Option<Self> {
        [Self::Raw, Self::Zstd]
            .into_iter()
            .find(|codec| *codec as u16 == number)
    }
}

/// Compresses the bytes, if that saves enough space and the result decompresses to the input.
pub(super) fn compress(bytes: &[u8]) -> (Codec, Vec<u8>) {
    let saves_enough = |small: &Vec<u8>| {
        small.len() + bytes.len() / SAVING_DIVISOR <= bytes.len()
            && decompress(Codec::Zstd, small, bytes.len()).is_some_and(|back| back == bytes)
    };
    thread_local! {
        /// The context is reused, because creating one costs about as much as finding that an extent does not compress.
        static COMPRESSOR: RefCell<Option<Compressor<'static>>> = RefCell::new(Compressor::new(ZSTD_LEVEL).ok());
    }
    let compressed = COMPRESSOR.with_borrow_mut(|it| it.as_mut()?.compress(bytes).ok());
    match compressed.filter(saves_enough) {
        Some(small) => (Codec::Zstd, small),
        None => (Codec::Raw, bytes.to_vec()),
    }
}

/// Decompresses the bytes. Returns `None` unless the result has the given length.
pub(super) fn decompress(codec: Codec, bytes: &[u8], length: usize) -> Option<Vec<u8>> {
    let bytes = match codec {
        Codec::Raw => bytes.to_vec(),
        Codec::Zstd => zstd::bulk::decompress(bytes, length).ok()?,
    };
    (bytes.len() == length).then_some(bytes)
}

/// The location of a frame in its pack, and the blocks that it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) extent: u64,
    /// All blocks in the frame, including those that newer layers have replaced.
    pub(super) blocks: u16,
    pub(super) offset: u32,
    pub(super) length: u32,
    /// CRC32C over the CRC32Cs of its blocks.
    pub(super) digest: u32,
}

pub(super) fn digest(blocks: &[u8]) -> u32 {
    let sums = blocks
        .chunks(BLOCK_BYTES as usize)
        .map(crc_fast::crc32_iscsi);
    let sums: Vec<u8> = sums.flat_map(u32::to_le_bytes).collect();
    crc_fast::crc32_iscsi(&sums)
}

/// Writes a frame at the end of a pack.
pub(super) fn append(
    pack: &mut Vec<u8>,
    object_cipher: &ObjectCipher,
    extent: u64,
    blocks: u16,
    data: &[u8],
) -> Frame {
    assert_eq!(
        data.len(),
        bytes_of(blocks),
        "whole blocks, and at least one"
    );
    assert!(blocks != 0);
    let offset = pack.len();
    let (codec, body) = compress(data);
    let length = u32::try_from(body.len()).expect("at most an extent");
    let head = FrameHeader {
        checksum: 0.into(),
        length: length.into(),
        extent: extent.into(),
        blocks: blocks.into(),
        codec: (codec as u16).into(),
        reserved: 0.into(),
    };
    pack.extend_from_slice(head.as_bytes());
    pack.extend_from_slice(&body);
    let (checksum, covered) = pack[offset..].split_at_mut(4);
    checksum.copy_from_slice(&crc_fast::crc32_iscsi(covered).to_le_bytes());
    object_cipher.encrypt_tail(pack, offset);
    Frame {
        extent,
        blocks,
        offset: u32::try_from(offset).expect("a pack is smaller than 4 GiB"),
        length: u32::try_from(pack.len() - offset).expect("a frame fits in a pack"),
        digest: digest(data),
    }
}

const fn bytes_of(blocks: u16) -> usize {
    blocks.count_ones() as usize * BLOCK_BYTES as usize
}

/// Splits a frame whose header is readable, and verifies its checksum.
fn split(frame: &[u8]) -> Result<(&FrameHeader, &[u8]), &'static str> {
    let (head, body) = FrameHeader::ref_from_prefix(frame).map_err(|_| "a frame is truncated")?;
    let checksum = || crc_fast::crc32_iscsi(&frame[4..]);
    if head.length.get() as usize != body.len() || head.checksum.get() != checksum() {
        return Err("a frame has a wrong checksum");
    }
    Ok((head, body))
}

/// Returns the blocks of the frame that a map entry describes, in ascending order. A frame that is neither compressed
/// nor encrypted is not copied.
///
/// A reader fetches frames without the header of their pack, so the frame itself shows the version: ciphertext does not
/// parse as a header with a valid length and checksum.
pub(super) fn read<'a>(
    bytes: &'a [u8],
    object_cipher: &ObjectCipher,
    expected: &Frame,
) -> Result<Cow<'a, [u8]>, &'static str> {
    let open = |sealed| {
        let opened = object_cipher.decrypt(expected.offset.into(), sealed);
        opened.ok_or("a frame fails authentication")
    };
    let opened;
    let (head, body) = match split(bytes) {
        plain if !object_cipher.has_key() => plain?,
        Ok((version_1_head, sealed_body)) => {
            opened = open(sealed_body)?;
            (version_1_head, &opened[..])
        }
        Err(_) => {
            opened = open(bytes)?;
            split(&opened)?
        }
    };
    if (head.extent.get(), head.blocks.get()) != (expected.extent, expected.blocks) {
        return Err("the block numbers of a frame do not match its map");
    }
    let codec = Codec::read(head.codec.get()).ok_or("a frame has an unknown compression")?;
    let length = bytes_of(expected.blocks);
    let data = if codec == Codec::Raw && !object_cipher.has_key() && body.len() == length {
        Cow::Borrowed(&bytes[FRAME_HEADER_BYTES..])
    } else {
        Cow::Owned(decompress(codec, body, length).ok_or("a frame cannot be decompressed")?)
    };
    if digest(&data) != expected.digest {
        return Err("the data of a frame does not match the checksum in its map");
    }
    Ok(data)
}

/// Returns whether the largest frame would make the pack too large.
pub(super) fn is_full(pack: &[u8], pack_bytes: usize) -> bool {
    pack.len() + FRAME_BYTES_MAX + TRAILER_BYTES > pack_bytes
}

/// Extracts the `chosen` blocks from `data`, which holds the blocks `has`.
pub(super) fn select_blocks(data: &Bytes, has: u16, chosen: u16) -> Bytes {
    if has == chosen {
        return data.clone();
    }
    let block_bytes = BLOCK_BYTES as usize;
    let present = (0..16).filter(|block| has >> block & 1 == 1);
    let wanted = present.zip(data.chunks(block_bytes));
    let wanted = wanted.filter(|(block, _)| chosen >> block & 1 == 1);
    wanted
        .flat_map(|(_, bytes)| bytes.iter().copied())
        .collect()
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::format::Cipher;

    fn blocks(fill: &[u8]) -> Vec<u8> {
        fill.iter().flat_map(|fill| vec![*fill; 4096]).collect()
    }

    fn noise(blocks: usize) -> Vec<u8> {
        let mut random = fastrand::Rng::with_seed(5);
        std::iter::repeat_with(|| random.u8(..))
            .take(blocks * 4096)
            .collect()
    }

    #[test]
    fn frames_read_back_and_are_compressed_if_that_saves_space() {
        for cipher in [Cipher::default(), Cipher::with_key(&[1; 32])] {
            let object_cipher = cipher.for_object("p");
            let mut pack = vec![0; 64];
            let one = append(&mut pack, &object_cipher, 7, 0b101, &blocks(&[1, 2]));
            let two = append(&mut pack, &object_cipher, 8, 0xffff, &noise(16));
            assert!(one.length < 200 && two.length as usize >= FRAME_HEADER_BYTES + 65536);
            assert!(two.length as usize <= FRAME_BYTES_MAX);
            for (frame, data) in [(one, blocks(&[1, 2])), (two, noise(16))] {
                let at = frame.offset as usize;
                let bytes = &pack[at..at + frame.length as usize];
                assert_eq!(read(bytes, &object_cipher, &frame).unwrap(), data);
            }
        }
    }

    #[test]
    fn a_corrupt_truncated_or_wrong_frame_is_rejected() {
        let object_cipher = Cipher::default().for_object("p");
        let mut pack = Vec::new();
        let frame = append(&mut pack, &object_cipher, 7, 1, &blocks(&[1]));
        for bit in 0..pack.len() * 8 {
            let mut corrupted = pack.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(
                read(&corrupted, &object_cipher, &frame).is_err(),
                "bit {bit}"
            );
        }
        for length in 0..pack.len() {
            assert!(
                read(&pack[..length], &object_cipher, &frame).is_err(),
                "{length} bytes"
            );
        }
        let mut other = Vec::new();
        append(&mut other, &object_cipher, 7, 1, &blocks(&[2]));
        let message = read(&other, &object_cipher, &frame).unwrap_err();
        assert!(message.contains("the data of a frame"), "{message}");
        append(&mut other, &object_cipher, 8, 1, &blocks(&[1]));
        let second = &other[frame.length as usize..];
        assert!(
            read(second, &object_cipher, &frame)
                .unwrap_err()
                .contains("the block numbers")
        );
    }

    #[test]
    fn an_encrypted_frame_hides_its_header() {
        let object_cipher = Cipher::with_key(&[1; 32]).for_object("p");
        let (mut pack, extent) = (Vec::new(), 0x0123_4567_89ab_u64);
        let frame = append(&mut pack, &object_cipher, extent, 1, &noise(1));
        for field in [
            &extent.to_le_bytes()[..],
            &4096_u32.to_le_bytes(),
            &4112_u32.to_le_bytes(),
        ] {
            assert!(!pack.windows(field.len()).any(|bytes| bytes == field));
        }
        for byte in 0..FRAME_HEADER_BYTES + 1 {
            let mut corrupt = pack.clone();
            corrupt[byte] ^= 1;
            assert!(
                read(&corrupt, &object_cipher, &frame).is_err(),
                "byte {byte}"
            );
        }
    }

    #[test]
    fn an_encrypted_frame_of_version_1_is_read() {
        let (object_cipher, data) = (Cipher::with_key(&[1; 32]).for_object("p"), noise(1));
        let mut body = data.clone();
        object_cipher.encrypt(0, &mut body);
        let mut frame = [0; 4].to_vec();
        frame.extend(4112_u32.to_le_bytes());
        frame.extend(7_u64.to_le_bytes());
        frame.extend([1, 0, 0, 0, 0, 0, 0, 0]);
        frame.extend(body);
        let checksum = crc_fast::crc32_iscsi(&frame[4..]);
        frame[..4].copy_from_slice(&checksum.to_le_bytes());
        let expected = append(&mut Vec::new(), &object_cipher, 7, 1, &data);
        assert_eq!(read(&frame, &object_cipher, &expected).unwrap(), data);
    }

    #[test]
    fn blocks_are_selected_by_their_index_in_the_extent() {
        let data = Bytes::from(blocks(&[1, 2, 3]));
        assert_eq!(select_blocks(&data, 0b1011, 0b1010), blocks(&[2, 3]));
        assert_eq!(select_blocks(&data, 0b1011, 0b0001), blocks(&[1]));
        assert_eq!(select_blocks(&data, 0b1011, 0b1011), data);
    }
}
