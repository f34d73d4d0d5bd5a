//! Encodes the command that grows a store into the added space of an enlarged device. It is the only command that
//! addresses a whole store instead of a slice (the store's part of one volume).

use crate::wire::opcode::GROW_STORE;
use crate::wire::{Field, Frame, Malformed, PROTOCOL_VERSION, Reader, Writer, header, take_header};

/// The minimum number of added bytes for which a store grows.
pub const BYTES_MIN: u64 = 16 << 20;
/// The maximum number of times that a store can grow.
pub const TIMES_MAX: u32 = 84;
const RESPONSE_BYTES: u32 = 48;

/// The size of a store before and after a growth.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    /// Bytes of the device that the store used before.
    pub device_bytes_before: u64,
    pub device_bytes: u64,
    pub capacity_bytes_before: u64,
    pub capacity_bytes: u64,
}

/// The reason why a store did not grow. The store is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GrowthFault {
    /// The device exceeds the size that the store uses by less than the minimum.
    #[error(
        "the device has {device_bytes} bytes and the store uses {used_bytes} of them; enlarge it by at least \
         {BYTES_MIN} bytes"
    )]
    TooLittle { device_bytes: u64, used_bytes: u64 },
    #[error(
        "the device has {device_bytes} bytes but the store uses {used_bytes}; it shrank, so the data beyond its \
         end is lost, and the store will not open again until the device has its original size"
    )]
    Shrank { device_bytes: u64, used_bytes: u64 },
    #[error(
        "the store has already grown {TIMES_MAX} times, which is the maximum; prepare an additional store, or \
         wipe this one and prepare it again"
    )]
    TooManyGrowths,
    #[error(
        "the device has {device_bytes} bytes; one store holds at most 256 TiB, so prepare another store on the \
         remaining space"
    )]
    TooLarge { device_bytes: u64 },
    #[error("the store is already growing; wait until it has finished")]
    Running,
    /// The added part of the device cannot be written, or the size of the device cannot be determined.
    #[error(
        "the device failed with errno {errno}; the store is unchanged; check the health of the device"
    )]
    Device { errno: i32 },
}

pub type Outcome = Result<Growth, GrowthFault>;

/// Encodes a request to grow the store with this UUID.
pub fn encode_request(store: [u8; 16]) -> Frame {
    let mut out = Writer::default();
    store.put(out.words());
    out.finish(GROW_STORE, RESPONSE_BYTES)
}

/// Decodes a request and returns the UUID of the store to grow.
pub fn decode_request(cdw10_15: [u32; 6]) -> Result<[u8; 16], Malformed> {
    let from = Reader::new(GROW_STORE, cdw10_15, &[])?;
    Field::take(&mut from.words()?)
}

/// Encodes the response. Fields that are unknown, or irrelevant to the error, are zero.
pub fn encode_response(outcome: &Outcome) -> Vec<u8> {
    let (refusal, sizes, errno) = match *outcome {
        Ok(growth) => {
            let device = [growth.device_bytes_before, growth.device_bytes];
            let capacity = [growth.capacity_bytes_before, growth.capacity_bytes];
            (0, [device, capacity], 0)
        }
        Err(GrowthFault::TooLittle {
            device_bytes,
            used_bytes,
        }) => (1, [[used_bytes, device_bytes], [0; 2]], 0),
        Err(GrowthFault::Shrank {
            device_bytes,
            used_bytes,
        }) => (2, [[used_bytes, device_bytes], [0; 2]], 0),
        Err(GrowthFault::TooManyGrowths) => (3, [[0; 2]; 2], 0),
        Err(GrowthFault::TooLarge { device_bytes }) => (4, [[0, device_bytes], [0; 2]], 0),
        Err(GrowthFault::Running) => (5, [[0; 2]; 2], 0),
        Err(GrowthFault::Device { errno }) => (6, [[0; 2]; 2], errno.unsigned_abs()),
    };
    let mut data = Vec::new();
    header(0, refusal).put(&mut data);
    sizes
        .as_flattened()
        .iter()
        .for_each(|size| size.put(&mut data));
    u64::from(errno).put(&mut data);
    data
}

/// Decodes the output of [`encode_response`].
pub fn decode_response(mut data: &[u8]) -> Result<Outcome, Malformed> {
    let from = &mut data;
    let (version, _, refusal) = take_header(from)?;
    if version != PROTOCOL_VERSION {
        return Err(Malformed::Version);
    }
    let (used_bytes, device_bytes) = (Field::take(from)?, Field::take(from)?);
    let grown = Growth {
        device_bytes_before: used_bytes,
        device_bytes,
        capacity_bytes_before: Field::take(from)?,
        capacity_bytes: Field::take(from)?,
    };
    let errno = u32::take(from)?;
    Ok(Err(match refusal {
        0 => return Ok(Ok(grown)),
        1 => GrowthFault::TooLittle {
            device_bytes,
            used_bytes,
        },
        2 => GrowthFault::Shrank {
            device_bytes,
            used_bytes,
        },
        3 => GrowthFault::TooManyGrowths,
        4 => GrowthFault::TooLarge { device_bytes },
        5 => GrowthFault::Running,
        6 => GrowthFault::Device {
            errno: i32::try_from(errno).map_err(|_| Malformed::Field)?,
        },
        _ => return Err(Malformed::Field),
    }))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_grow_request_carries_the_store_uuid() {
        let store = std::array::from_fn(|byte| u8::try_from(byte + 1).unwrap());
        let frame = encode_request(store);
        let words = [0x0403_0201, 0x0807_0605, 0x0c0b_0a09, 0x100f_0e0d];
        let [a, b, c, d] = words;
        assert_eq!(frame.cdw10_15, [2, a, b, c, d, 0]);
        assert_eq!((frame.opcode, frame.data), (0xe2, None));
        assert_eq!(frame.reply_len_bytes, 48);
        assert_eq!(decode_request(frame.cdw10_15), Ok(store));
        assert_eq!(decode_request([1, 0, 0, 0, 0, 0]), Err(Malformed::Version));
    }

    #[test]
    fn a_grow_response_carries_the_sizes_or_the_error() {
        let grown = Growth {
            device_bytes_before: 1,
            device_bytes: 2,
            capacity_bytes_before: 3,
            capacity_bytes: 4,
        };
        let (used_bytes, device_bytes) = (6, 7);
        let too_little = GrowthFault::TooLittle {
            device_bytes,
            used_bytes,
        };
        let shrank = GrowthFault::Shrank {
            device_bytes,
            used_bytes,
        };
        let outcomes = [
            (Ok(grown), [0, 1, 2, 3, 4, 0]),
            (Err(too_little), [1, 6, 7, 0, 0, 0]),
            (Err(shrank), [2, 6, 7, 0, 0, 0]),
            (Err(GrowthFault::TooManyGrowths), [3, 0, 0, 0, 0, 0]),
            (
                Err(GrowthFault::TooLarge { device_bytes }),
                [4, 0, 7, 0, 0, 0],
            ),
            (Err(GrowthFault::Running), [5, 0, 0, 0, 0, 0]),
            (Err(GrowthFault::Device { errno: 5 }), [6, 0, 0, 0, 0, 5]),
        ];
        for (outcome, [refusal, sizes @ .., errno]) in outcomes {
            let data = encode_response(&outcome);
            let words = data.as_chunks().0.iter();
            let words: Vec<u64> = words.map(|word| u64::from_le_bytes(*word)).collect();
            let [a, b, c, d] = sizes;
            assert_eq!(words, [2 | refusal << 32, a, b, c, d, errno]);
            assert_eq!(decode_response(&data), Ok(outcome));
        }
        assert_eq!(decode_response(&[2, 0, 0]), Err(Malformed::Length));
        assert_eq!(decode_response(&[0; 48]), Err(Malformed::Version));
        let mut unknown = encode_response(&Ok(grown));
        unknown[4] = 7;
        assert_eq!(decode_response(&unknown), Err(Malformed::Field));
    }
}
