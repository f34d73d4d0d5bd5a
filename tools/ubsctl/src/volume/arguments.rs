//! Parsers for arguments that several `volume` commands share.

use shardmap::device::SectorSize;

/// Parses the value of `--sector-size`.
pub(super) fn parse_sector_size(text: &str) -> Result<SectorSize, String> {
    let size = text.parse().ok().and_then(SectorSize::from_bytes);
    size.ok_or_else(|| format!("{text:?} is not a supported sector size; use 512 or 4096"))
}

/// Parses a label such as `app=web`.
pub(super) fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!(
            "{text:?} is not a label; use KEY=VALUE, such as app=web"
        )),
    }
}
