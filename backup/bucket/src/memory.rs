//! An in-memory bucket for tests. It injects the faults of real S3 servers, chosen by a seed.

use crate::{Bucket, Fault, ObjectInfo, Page, Part, part_of};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The number of names in a page of a listing. It is small, so that short tests see several pages.
const PAGE_NAMES: usize = 10;
/// How many changes a stale listing may lack.
const STALE_CHANGES_MAX: usize = 8;

/// The faults to inject. Each number is a percentage of the requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// The request is not executed and fails with [`Fault::Transient`].
    pub busy: u8,
    /// The request is executed but its response is lost, so it also fails with [`Fault::Transient`].
    pub lost: u8,
    /// A listing omits some recent changes.
    pub stale: u8,
    /// [`Bucket::put_if_absent`] overwrites an existing object.
    pub unconditional: bool,
    /// Every deletion is refused.
    pub undeletable: bool,
    /// A listing returns an empty page that is not the last.
    pub empty_pages: u8,
    /// A GET reports [`Fault::NotFound`] for an object that exists.
    pub false_not_found: u8,
    /// A GET of a missing object is refused, as Ceph does for a key that is limited to a prefix.
    pub forbids_missing: bool,
    /// A PUT that would exceed this total size fails with [`Fault::Full`].
    pub quota_bytes: Option<u64>,
}

/// Counts of the requests that the bucket has received, including failed ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    /// Conditional and unconditional writes.
    pub puts: u64,
    /// Reads of whole objects and of parts.
    pub gets: u64,
    /// Requests for a page of a listing.
    pub lists: u64,
    /// Deletions, including those of missing objects.
    pub deletes: u64,
}

/// An in-memory bucket. Clones share the same objects.
#[derive(Clone, Debug)]
pub struct MemoryBucket(Arc<Mutex<Inner>>);

#[derive(Debug)]
struct Inner {
    objects: BTreeMap<String, Bytes>,
    archived: BTreeSet<String>,
    /// The most recent changes: each object's name, and its previous size if it existed.
    changes: VecDeque<(String, Option<u64>)>,
    faults: Faults,
    random: fastrand::Rng,
    offline: bool,
    requests: Requests,
}

impl Default for MemoryBucket {
    fn default() -> Self {
        Self::new(0, Faults::default())
    }
}

impl MemoryBucket {
    /// Creates an empty bucket that injects these faults. The same seed and requests produce the same faults.
    pub fn new(seed: u64, faults: Faults) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            objects: BTreeMap::new(),
            archived: BTreeSet::new(),
            changes: VecDeque::new(),
            faults,
            random: fastrand::Rng::with_seed(seed),
            offline: false,
            requests: Requests::default(),
        })))
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the faults to inject.
    pub fn set_faults(&self, faults: Faults) {
        self.inner().faults = faults;
    }

    /// Takes the bucket offline or back online. While it is offline, every request fails with [`Fault::Unreachable`]
    /// and has no effect.
    pub fn set_offline(&self, offline: bool) {
        self.inner().offline = offline;
    }

    /// Returns all objects, without injecting faults.
    pub fn objects(&self) -> BTreeMap<String, Bytes> {
        self.inner().objects.clone()
    }

    /// Writes or deletes an object without a request.
    pub fn tamper(&self, name: &str, content: Option<Bytes>) {
        self.inner().change(name, content);
    }

    /// Moves an object to an archive storage class: it is listed, but cannot be read.
    pub fn archive(&self, name: &str) {
        self.inner().archived.insert(name.to_owned());
    }

    /// Returns an independent copy of the bucket that injects no faults. Archived objects stay archived.
    pub fn without_faults(&self) -> Self {
        let copy = Self::default();
        copy.inner().objects = self.objects();
        copy.inner().archived = self.inner().archived.clone();
        copy
    }

    /// Returns the request counts since the bucket was created.
    pub fn requests(&self) -> Requests {
        self.inner().requests
    }
}

impl Inner {
    fn change(&mut self, name: &str, content: Option<Bytes>) {
        self.archived.remove(name);
        let before = match content {
            Some(content) => self.objects.insert(name.to_owned(), content),
            None => self.objects.remove(name),
        };
        let before = before.map(|content| content.len() as u64);
        self.changes.push_back((name.to_owned(), before));
        if self.changes.len() > STALE_CHANGES_MAX {
            self.changes.pop_front();
        }
    }

    fn happens(&mut self, percent: u8) -> bool {
        self.random.u8(..100) < percent
    }

    /// Decides whether a fault happens. It draws no random number for a disabled fault, so that it does not change the
    /// seeded runs of other tests.
    fn happens_if_enabled(&mut self, percent: u8) -> bool {
        percent > 0 && self.happens(percent)
    }

    fn write(&mut self, name: &str, content: Bytes) -> Result<(), Fault> {
        if let Some(quota_bytes) = self.faults.quota_bytes {
            let others = self.objects.iter().filter(|(other, _)| *other != name);
            let used_bytes: usize = others.map(|(_, object)| object.len()).sum();
            if (used_bytes + content.len()) as u64 > quota_bytes {
                return Err(Fault::Full(format!("PUT {name}: 403 QuotaExceeded")));
            }
        }
        self.change(name, Some(content));
        Ok(())
    }

    fn read(&mut self, name: &str, part: Part) -> Result<Bytes, Fault> {
        if self.happens_if_enabled(self.faults.false_not_found) {
            return Err(Fault::NotFound(name.to_owned()));
        }
        match self.objects.get(name) {
            Some(_) if self.archived.contains(name) => Err(Fault::Archived(name.to_owned())),
            Some(object) => part_of(name, object, part),
            None if self.faults.forbids_missing => {
                let answer = format!("GET {name}: 403 AccessDenied");
                Err(Fault::refused(answer, "allow this key to read"))
            }
            None => Err(Fault::NotFound(name.to_owned())),
        }
    }

    /// Executes a request, and injects faults before and after it.
    fn execute<T>(
        &mut self,
        count: fn(&mut Requests) -> &mut u64,
        work: impl FnOnce(&mut Self) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        *count(&mut self.requests) += 1;
        if self.offline {
            return Err(Fault::Unreachable("the server does not answer".into()));
        }
        if self.happens(self.faults.busy) {
            return Err(Fault::Transient("503 SlowDown".into()));
        }
        let done = work(self);
        if self.happens(self.faults.lost) {
            return Err(Fault::Transient("the connection was reset".into()));
        }
        done
    }

    /// Returns the sizes by name that a listing shows, which may be stale. They suffice for the page that follows
    /// `after`, and to tell whether another page follows.
    fn listed(&mut self, prefix: &str, after: &str) -> BTreeMap<String, u64> {
        let sizes = self.objects.range(prefix.max(after).to_owned()..);
        let sizes = sizes.take_while(|(name, _)| name.starts_with(prefix));
        let mut sizes: BTreeMap<_, _> = sizes
            .filter(|(name, _)| *name != after)
            .take(PAGE_NAMES + 1 + STALE_CHANGES_MAX)
            .map(|(name, content)| (name.clone(), content.len() as u64))
            .collect();
        if self.happens(self.faults.stale) {
            let omitted = self.random.usize(..=self.changes.len());
            for (name, before) in self.changes.iter().rev().take(omitted) {
                match before {
                    Some(bytes) => sizes.insert(name.clone(), *bytes),
                    None => sizes.remove(name),
                };
            }
        }
        sizes
    }
}

impl Bucket for MemoryBucket {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.inner().execute(
            |requests| &mut requests.puts,
            |inner| inner.write(name, content),
        )
    }

    async fn put_if_absent(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.inner().execute(
            |requests| &mut requests.puts,
            |inner| {
                if inner.objects.contains_key(name) && !inner.faults.unconditional {
                    return Err(Fault::AlreadyExists(name.to_owned()));
                }
                inner.write(name, content)
            },
        )
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        self.inner().execute(
            |requests| &mut requests.gets,
            |inner| inner.read(name, part),
        )
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.inner().execute(
            |requests| &mut requests.lists,
            |inner| {
                if inner.happens_if_enabled(inner.faults.empty_pages) {
                    let (found, more) = (Vec::new(), true);
                    return Ok(Page {
                        objects: found,
                        has_more: more,
                    });
                }
                let listed = inner.listed(prefix, after);
                let mut names = listed
                    .into_iter()
                    .filter(|(name, _)| name.starts_with(prefix) && name.as_str() > after)
                    .map(|(name, bytes)| ObjectInfo {
                        archived: inner.archived.contains(&name),
                        name,
                        bytes,
                    });
                let found = names.by_ref().take(PAGE_NAMES).collect();
                let more = names.next().is_some();
                Ok(Page {
                    objects: found,
                    has_more: more,
                })
            },
        )
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.inner().execute(
            |requests| &mut requests.deletes,
            |inner| {
                if inner.faults.undeletable {
                    let message = format!("DELETE {name}: 403 AccessDenied");
                    return Err(Fault::refused(message, "allow this key to delete"));
                }
                if inner.objects.contains_key(name) {
                    inner.change(name, None);
                }
                Ok(())
            },
        )
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::list_all;
    use futures::executor::block_on;

    fn filled(bucket: &MemoryBucket, names: impl Iterator<Item = String>) {
        for name in names {
            bucket.tamper(&name, Some(Bytes::from_static(b"0123456789")));
        }
    }

    #[test]
    fn objects_exist_until_they_are_deleted() {
        block_on(async {
            let bucket = MemoryBucket::default();
            bucket.put("a", Bytes::from_static(b"one")).await.unwrap();
            let again = bucket.put_if_absent("a", Bytes::new()).await;
            assert_eq!(again, Err(Fault::AlreadyExists("a".into())));
            assert_eq!(bucket.get("a", Part::All).await.unwrap(), "one");
            assert_eq!(bucket.get("a", Part::Range(1..2)).await.unwrap(), "n");
            assert_eq!(bucket.get("a", Part::Last(2)).await.unwrap(), "ne");
            assert_eq!(bucket.get("a", Part::Last(9)).await.unwrap(), "one");
            assert!(matches!(
                bucket.get("a", Part::Range(1..4)).await,
                Err(Fault::TooShort(_))
            ));
            bucket.delete("a").await.unwrap();
            bucket.delete("a").await.unwrap();
            let gone = bucket.get("a", Part::All).await;
            assert_eq!(gone, Err(Fault::NotFound("a".into())));
        });
    }

    #[test]
    fn a_listing_has_all_pages_in_order() {
        let bucket = MemoryBucket::default();
        filled(&bucket, (0..35).map(|n| format!("x/{n:02}")));
        filled(&bucket, ["w".to_owned(), "y/1".to_owned()].into_iter());
        let found = block_on(list_all(&bucket, "x/")).unwrap();
        let names: Vec<_> = found.into_iter().map(|found| found.name).collect();
        assert_eq!(
            names,
            (0..35).map(|n| format!("x/{n:02}")).collect::<Vec<_>>()
        );
        assert_eq!(bucket.requests().lists, 4);
    }

    #[test]
    fn each_fault_is_injected_and_has_its_documented_effect() {
        let faults = Faults {
            busy: 30,
            lost: 30,
            stale: 50,
            unconditional: true,
            ..Faults::default()
        };
        let bucket = MemoryBucket::new(1, faults);
        let (mut busy, mut lost, mut stale) = (0, 0, 0);
        for n in 0..200 {
            let name = format!("{n:03}");
            let put = block_on(bucket.put_if_absent(&name, Bytes::new()));
            match (put, bucket.objects().contains_key(&name)) {
                (Err(Fault::Transient(_)), false) => busy += 1,
                (Err(Fault::Transient(_)), true) => lost += 1,
                (Ok(()), true) => {
                    let page = block_on(bucket.list("", &format!("{:03}", n - 1)));
                    stale += u32::from(page.is_ok_and(|page| page.objects.is_empty()));
                }
                other => panic!("{other:?}"),
            }
        }
        assert!(busy > 30 && lost > 20 && stale > 5, "{busy} {lost} {stale}");
        bucket.set_offline(true);
        let offline = block_on(bucket.delete("000"));
        assert!(matches!(offline, Err(Fault::Unreachable(_))));
        assert!(!bucket.objects().is_empty());
    }
}
