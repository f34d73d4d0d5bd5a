//! Parsers for arguments that several `volume` commands share.

use control_state::limits::STRIDE_WIDEST;
use shardmap::device::SectorSize;

/// Parses the value of `--sector-size`.
pub(super) fn parse_sector_size(text: &str) -> Result<SectorSize, String> {
    let size = text.parse().ok().and_then(SectorSize::from_bytes);
    size.ok_or_else(|| format!("{text:?} is not a supported sector size; use 512 or 4096"))
}

/// The value of `--stride auto`. In a request to create a volume, it leaves the stride to metad.
pub(super) const STRIDE_AUTO: u16 = 0;

/// Parses the value of `--stride`: a number of stores, `max` or `auto`.
pub(super) fn parse_stride(text: &str) -> Result<u16, String> {
    match text.parse::<u16>() {
        Ok(stride) if (1..STRIDE_WIDEST).contains(&stride) => Ok(stride),
        _ if text == "max" => Ok(STRIDE_WIDEST),
        _ if text == "auto" => Ok(STRIDE_AUTO),
        _ => Err(format!(
            "{text:?} is not a valid stride; use a number of stores, such as 6, `max` or `auto`"
        )),
    }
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
