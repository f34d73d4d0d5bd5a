//! What a bucket has, page by page.

use crate::{Bucket, Fault, Found};
use uuid::Uuid;

/// All names that begin with `prefix`, page by page.
pub async fn list_all(bucket: &impl Bucket, prefix: &str) -> Result<Vec<Found>, Fault> {
    let mut all: Vec<Found> = Vec::new();
    loop {
        let after = all.last().map_or("", |found| found.name.as_str());
        let page = bucket.list(prefix, after).await?;
        let more = page.more && !page.found.is_empty();
        all.extend(page.found);
        if !more {
            return Ok(all);
        }
    }
}

/// The directories below `prefix` that are called by a UUID.
pub async fn uuids(bucket: &impl Bucket, prefix: &str) -> Result<Vec<Uuid>, Fault> {
    let children = children(bucket, prefix).await?;
    Ok(children.iter().flat_map(|name| name.parse()).collect())
}

/// The next parts of the names that begin so, with a request for each at most.
async fn children(bucket: &impl Bucket, prefix: &str) -> Result<Vec<String>, Fault> {
    let (mut children, mut after) = (Vec::new(), String::new());
    loop {
        let page = bucket.list(prefix, &after).await?;
        let Some(last) = page.found.last() else {
            return Ok(children);
        };
        after.clone_from(&last.name);
        for found in &page.found {
            let child = found.name[prefix.len()..].split_once('/');
            if let Some((child, _)) = child
                && children.last().is_none_or(|last| last != child)
            {
                children.push(child.to_owned());
                // The character after the slash: behind all that this one has.
                after = last.name.clone().max(format!("{prefix}{child}0"));
            }
        }
        if !page.more {
            return Ok(children);
        }
    }
}
