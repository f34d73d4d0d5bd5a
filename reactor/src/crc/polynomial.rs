//! Arithmetic modulo the Castagnoli polynomial, for the constants that combine CRCs. All values have their bits reflected.

const POLYNOMIAL: u32 = 0x82f6_3b78;

pub(super) const fn times_power_of_x(mut value: u32, mut exponent: u32) -> u32 {
    while exponent > 0 {
        value = (value >> 1) ^ if value & 1 == 1 { POLYNOMIAL } else { 0 };
        exponent -= 1;
    }
    value
}
