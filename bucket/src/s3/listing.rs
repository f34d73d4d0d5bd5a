//! Listings as servers write them.

use crate::{Found, Page};

/// Reads the page after a name. Names begin with `prefix`, which is taken off.
pub(super) fn read(document: &str, prefix: &str, after: &str) -> Result<Page, String> {
    let (_, result) = document
        .split_once("<ListBucketResult")
        .ok_or("an answer without ListBucketResult")?;
    let objects = result.split("<Contents>").skip(1);
    let found = objects.map(|object| {
        let (object, _) = object
            .split_once("</Contents>")
            .ok_or("a listing that was cut off")?;
        let name = unescaped(text(object, "Key").ok_or("an object without a name")?);
        let bytes = text(object, "Size").and_then(|size| size.parse().ok());
        let ours = name.strip_prefix(prefix);
        Ok(Found {
            name: ours
                .ok_or_else(|| format!("{name} was not asked for"))?
                .to_owned(),
            bytes: bytes.ok_or_else(|| format!("{name} has no size"))?,
            archived: false,
        })
    });
    let found = found.collect::<Result<Vec<Found>, String>>()?;
    let names = found.iter().map(|found| found.name.as_str());
    // Who asks page by page would miss something, or never come to the end.
    if !std::iter::once(after)
        .chain(names)
        .is_sorted_by(|a, b| a < b)
    {
        return Err(format!("names that are not in order after {after:?}"));
    }
    let more =
        text(result, "IsTruncated").ok_or("a listing that does not say whether it is complete")?;
    Ok(Page {
        found,
        more: more == "true",
    })
}

/// What stands in the first element of this name.
pub(super) fn text<'a>(document: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = document.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0)
}

/// Our own names have none of these characters; others' need only stay apart.
fn unescaped(text: &str) -> String {
    let text = text.replace("&lt;", "<").replace("&gt;", ">");
    let text = text.replace("&quot;", "\"").replace("&apos;", "'");
    text.replace("&amp;", "&")
}
