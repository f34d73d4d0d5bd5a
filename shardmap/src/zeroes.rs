//! Detects data that consists of zeroes.

static ZEROES: [u8; 4096] = [0; 4096];

/// Returns whether all bytes are zero. It calls `memcmp`, which is fast at every level of optimization.
pub fn is_zero(bytes: &[u8]) -> bool {
    let mut parts = bytes.chunks(ZEROES.len());
    parts.all(|part| part == &ZEROES[..part.len()])
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn one_set_bit_is_found_in_every_position() {
        for length in [0, 1, 512, 4096, 8193] {
            let mut bytes = vec![0; length];
            assert!(is_zero(&bytes));
            for position in 0..length {
                bytes[position] = 1;
                assert!(!is_zero(&bytes), "byte {position} of {length}");
                bytes[position] = 0;
            }
        }
    }
}
