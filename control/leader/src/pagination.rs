//! Splits lists into pages by id, so that one long answer does not delay other clients.

use control_api::Listing;
use control_state::HostId;
use shardmap::units::{ServerId, StoreId, VolumeId};
use uuid::Uuid;

/// The requested page of a list.
#[derive(Clone, Copy, Debug)]
pub struct Page<'a> {
    /// The page starts after this id; empty for the first page.
    after: &'a str,
    limit: usize,
}

/// An id that can mark the end of a page.
pub(crate) trait Cursor: Copy + Ord + ToString {
    /// Parses a cursor, or returns `None` if the text is not such an id.
    fn of(text: &str) -> Option<Self>;
}

macro_rules! numbers {
    ($($of:ident: $prefix:literal),*) => {$(
        impl Cursor for $of {
            fn of(text: &str) -> Option<Self> {
                text.strip_prefix($prefix)?.parse().ok().map(Self)
            }
        }
    )*};
}
numbers!(ServerId: "server-", StoreId: "store-", HostId: "host-");

impl Cursor for VolumeId {
    fn of(text: &str) -> Option<Self> {
        let id = Uuid::try_parse(text).ok()?;
        Some(Self(id.into_bytes()))
    }
}

impl<'a> Page<'a> {
    /// One page with the whole list.
    pub const ALL: Page<'static> = Page {
        after: "",
        limit: usize::MAX,
    };

    pub fn of(listing: &'a Listing) -> Self {
        let limit = usize::try_from(listing.limit).unwrap_or(usize::MAX);
        Self {
            after: &listing.after,
            limit: if limit == 0 { usize::MAX } else { limit },
        }
    }

    /// Returns the entries of this page and the cursor of the next one, or `None` if the cursor is invalid. `weigh`
    /// says how many items an entry counts as.
    pub(crate) fn select<K: Cursor, V>(
        self,
        all: impl IntoIterator<Item = (K, V)>,
        weigh: impl Fn(&V) -> usize,
    ) -> Option<(Vec<(K, V)>, String)> {
        let after = match self.after {
            "" => None,
            text => Some(K::of(text)?),
        };
        let behind = |(id, _): &(K, V)| after.is_none_or(|after| *id > after);
        let mut all = all.into_iter().filter(behind).peekable();
        let (mut page, mut items) = (Vec::new(), 0);
        while items < self.limit
            && let Some((id, of)) = all.next()
        {
            items += weigh(&of);
            page.push((id, of));
        }
        let next = page.last().filter(|_| all.peek().is_some());
        let next = next.map(|(id, _)| id.to_string());
        Some((page, next.unwrap_or_default()))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_pages_contain_every_entry_once() {
        let all: Vec<(StoreId, u32)> = (1..=10).map(|n| (StoreId(n * 3), n)).collect();
        for limit in [1, 3, 5, 10, 99] {
            let (mut seen, mut after, mut pages) = (Vec::new(), String::new(), 0);
            loop {
                let page = Page {
                    after: &after,
                    limit,
                };
                let (page, next) = page.select(all.clone(), |_| 1).unwrap();
                assert!(page.len() <= limit);
                seen.extend(page);
                pages += 1;
                if next.is_empty() {
                    break;
                }
                after = next;
            }
            assert_eq!((&seen, pages), (&all, 10usize.div_ceil(limit)), "{limit}");
        }
        let nonsense = Page {
            after: "x",
            limit: 1,
        };
        assert!(nonsense.select(all, |_| 1).is_none());
    }

    #[test]
    fn ids_are_parsed_from_their_text() {
        fn comes_back<K: Cursor + std::fmt::Debug>(id: K) {
            assert_eq!(K::of(&id.to_string()), Some(id));
        }
        comes_back(ServerId(7));
        comes_back(StoreId(7));
        comes_back(HostId(7));
        comes_back(VolumeId([7; 16]));
    }
}
