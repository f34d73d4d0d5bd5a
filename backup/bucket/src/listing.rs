//! Lists all objects or directories under a prefix of a bucket, by requesting one page of results after another. A
//! listing that cannot be completed is an error.

use crate::{Bucket, Fault, ObjectInfo, Page};
use uuid::Uuid;

/// The maximum number of requests for a page of a listing that is empty but is not the last page.
const EMPTY_PAGES_MAX: u32 = 32;

/// Returns all objects whose names begin with `prefix`. A listing that cannot be completed is an error.
pub async fn list_all(bucket: &impl Bucket, prefix: &str) -> Result<Vec<ObjectInfo>, Fault> {
    let mut all: Vec<ObjectInfo> = Vec::new();
    loop {
        let after = all.last().map_or("", |found| found.name.as_str());
        let page = next_page(bucket, prefix, after).await?;
        all.extend(page.objects);
        if !page.has_more {
            return Ok(all);
        }
    }
}

/// Returns a page that is empty only at the end of the listing.
async fn next_page(bucket: &impl Bucket, prefix: &str, after: &str) -> Result<Page, Fault> {
    for _ in 0..EMPTY_PAGES_MAX {
        let page = bucket.list(prefix, after).await?;
        if !page.has_more || !page.objects.is_empty() {
            return Ok(page);
        }
    }
    Err(Fault::Unreachable(format!(
        "listing {prefix}: the listing does not continue after {after:?}"
    )))
}

/// Returns the directories below `prefix` whose names are UUIDs.
pub async fn uuids(bucket: &impl Bucket, prefix: &str) -> Result<Vec<Uuid>, Fault> {
    let children = children(bucket, prefix).await?;
    Ok(children.iter().flat_map(|name| name.parse()).collect())
}

/// Returns the names of the directories below `prefix`. Takes at most one page for each directory.
async fn children(bucket: &impl Bucket, prefix: &str) -> Result<Vec<String>, Fault> {
    let (mut children, mut after) = (Vec::new(), String::new());
    loop {
        let page = next_page(bucket, prefix, &after).await?;
        let Some(last) = page.objects.last() else {
            return Ok(children);
        };
        after.clone_from(&last.name);
        for found in &page.objects {
            let child = found.name[prefix.len()..].split_once('/');
            if let Some((child, _)) = child
                && children.last().is_none_or(|last| last != child)
            {
                children.push(child.to_owned());
                // '0' follows '/', so this skips the rest of the directory.
                after = last.name.clone().max(format!("{prefix}{child}0"));
            }
        }
        if !page.has_more {
            return Ok(children);
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::Part;
    use bytes::Bytes;
    use futures::executor::block_on;

    /// A bucket that lists one object, and then only empty pages that are not the last.
    struct Endless;

    impl Bucket for Endless {
        async fn put(&self, _: &str, _: Bytes) -> Result<(), Fault> {
            unreachable!()
        }

        async fn put_if_absent(&self, _: &str, _: Bytes) -> Result<(), Fault> {
            unreachable!()
        }

        async fn get(&self, _: &str, _: Part) -> Result<Bytes, Fault> {
            unreachable!()
        }

        async fn list(&self, _: &str, after: &str) -> Result<Page, Fault> {
            let first = ObjectInfo {
                name: "a/b".into(),
                bytes: 1,
                archived: false,
            };
            Ok(Page {
                objects: after.is_empty().then_some(first).into_iter().collect(),
                has_more: true,
            })
        }

        async fn delete(&self, _: &str) -> Result<(), Fault> {
            unreachable!()
        }
    }

    #[test]
    fn a_listing_that_does_not_end_is_an_error() {
        assert!(matches!(
            block_on(list_all(&Endless, "")),
            Err(Fault::Unreachable(_))
        ));
        assert!(matches!(
            block_on(uuids(&Endless, "")),
            Err(Fault::Unreachable(_))
        ));
    }
}
