//! The properties of a disk that its store device must repeat.

/// The longest discard or write-zeroes request that the device accepts.
const RANGE_BYTES_MAX: u32 = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskLimits {
    pub logical_block_bytes: u32,
    pub physical_block_bytes: u32,
    pub volatile_cache: bool,
    pub rotational: bool,
    pub discard_granularity_bytes: u32,
    /// Zero if the disk does not support discard.
    pub discard_bytes_max: u32,
    /// Zero if the disk does not support write-zeroes.
    pub zero_bytes_max: u32,
}

impl DiskLimits {
    /// Interprets the files in a disk's `queue` directory in sysfs. `read` returns the content of one of them.
    /// Returns `None` if the block size is unknown. For any other missing file it assumes the safe value.
    pub fn from_sysfs(read: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let number = |name| read(name)?.trim().parse::<u64>().ok();
        let block_size = |name| {
            let bytes = u32::try_from(number(name)?).ok()?;
            (bytes.is_power_of_two() && bytes >= 512).then_some(bytes)
        };
        let range = |name| {
            let bytes = number(name).unwrap_or(0);
            u32::try_from(bytes)
                .unwrap_or(u32::MAX)
                .min(RANGE_BYTES_MAX)
        };
        let logical_block_bytes = block_size("logical_block_size")?;
        Some(Self {
            logical_block_bytes,
            physical_block_bytes: block_size("physical_block_size").unwrap_or(logical_block_bytes),
            volatile_cache: read("write_cache").is_none_or(|mode| mode.trim() != "write through"),
            rotational: number("rotational") == Some(1),
            discard_granularity_bytes: range("discard_granularity").max(logical_block_bytes),
            discard_bytes_max: range("discard_max_bytes"),
            zero_bytes_max: range("write_zeroes_max_bytes"),
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn limits(files: &[(&str, &str)]) -> Option<DiskLimits> {
        let find = |name: &str| files.iter().find(|(file, _)| *file == name);
        DiskLimits::from_sysfs(|name| find(name).map(|(_, value)| format!("{value}\n")))
    }

    #[test]
    fn the_limits_are_those_of_the_disk() {
        let found = limits(&[
            ("logical_block_size", "512"),
            ("physical_block_size", "4096"),
            ("write_cache", "write through"),
            ("rotational", "1"),
            ("discard_granularity", "65536"),
            ("discard_max_bytes", "2199023255040"),
            ("write_zeroes_max_bytes", "131072"),
        ]);
        let expected = DiskLimits {
            logical_block_bytes: 512,
            physical_block_bytes: 4096,
            volatile_cache: false,
            rotational: true,
            discard_granularity_bytes: 65536,
            discard_bytes_max: RANGE_BYTES_MAX,
            zero_bytes_max: 131_072,
        };
        assert_eq!(found, Some(expected));
    }

    #[test]
    fn an_unknown_cache_is_volatile_and_an_unknown_block_size_is_refused() {
        let found = limits(&[("logical_block_size", "4096")]).unwrap();
        assert!(found.volatile_cache);
        assert_eq!((found.discard_bytes_max, found.zero_bytes_max), (0, 0));
        assert_eq!(found.discard_granularity_bytes, 4096);
        assert_eq!(limits(&[]), None);
        assert_eq!(limits(&[("logical_block_size", "520")]), None);
    }
}
