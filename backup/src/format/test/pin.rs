//! Tests of pins. They mark a pinned backup as deleted, as release 0.2 does.

use super::hold::{AdvancedClock, prune, two_backups};
use super::{Link, PREFIX, claim, contents};
use crate::format::pin::{list_pins, pin, pins_of, unpin};
use crate::format::pin_name::PIN_UNTIL_UNIX_MS;
use crate::format::{BackupError, BackupReader, Cipher, Object, record};
use bucket::frame::Kind;
use futures::executor::block_on;
use shardmap::units::Nsid;
use std::time::Duration;

const CENTURY: AdvancedClock = AdvancedClock(Duration::from_hours(100 * 365 * 24));

#[test]
fn a_deleted_backup_stays_readable_and_can_be_pinned_while_it_has_a_pin() {
    block_on(async {
        let (world, job) = two_backups(1).await;
        let link = Link::new(&world.memory, u64::MAX);
        let read =
            async || contents(&BackupReader::open(&link, PREFIX, job, &world.cipher).await?).await;
        let expected = read().await.unwrap();
        pin(&link, &PREFIX, job, Nsid(1), &claim()).await.unwrap();
        assert_eq!(prune(&world, &CENTURY).await, 1);
        let objects = world.memory.objects();
        pin(&link, &PREFIX, job, Nsid(1), &claim()).await.unwrap();
        assert_eq!(world.memory.objects(), objects);
        pin(&link, &PREFIX, job, Nsid(2), &claim()).await.unwrap();
        unpin(&link, &PREFIX, job, Nsid(1)).await.unwrap();
        assert!(pins_of(&link, &PREFIX, Nsid(1)).await.unwrap().is_empty());
        assert_eq!(
            pins_of(&link, &PREFIX, Nsid(2)).await.unwrap(),
            [job].into()
        );
        assert_eq!(prune(&world, &CENTURY).await, 1);
        assert!(read().await.unwrap() == expected);

        // Without a pin, a sweep may be deleting the backup.
        unpin(&link, &PREFIX, job, Nsid(2)).await.unwrap();
        let refused = pin(&link, &PREFIX, job, Nsid(1), &claim()).await;
        assert!(matches!(refused, Err(BackupError::Deleted)));
        assert!(list_pins(&link, &PREFIX).await.unwrap().is_empty());
        assert_eq!(prune(&world, &CENTURY).await, 0);
        assert!(read().await.is_err());
    });
}

/// Release 0.2 knows only the name of a hold, and keeps a backup while `untilUnixMs` is in the future.
#[test]
fn a_pin_is_stored_as_a_durable_hold_of_release_0_2_and_outlasts_corruption() {
    block_on(async {
        let (world, job) = two_backups(2).await;
        let link = Link::new(&world.memory, u64::MAX);
        pin(&link, &PREFIX, job, Nsid(0x12), &claim())
            .await
            .unwrap();
        let is_hold = |name: &str| matches!(PREFIX.parse(name), Some((_, Object::Hold(..))));
        let mut objects = world.memory.objects().into_iter();
        let (name, object) = objects.find(|(name, _)| is_hold(name)).unwrap();
        assert!(name.contains("/r70696e2100000012-"), "{name}");
        let json = record::read::<serde_json::Value>(
            Kind::Claim,
            PREFIX.cluster,
            &name,
            &Cipher::default(),
            &object,
        );
        let json = json.unwrap().0;
        assert_eq!(json["untilUnixMs"], PIN_UNTIL_UNIX_MS);
        for key in ["what", "machine", "pid", "life", "beganUnixMs"] {
            assert!(!json[key].is_null(), "{key}");
        }
        world.memory.tamper(&name, Some(object.slice(..10)));
        assert_eq!(prune(&world, &CENTURY).await, 1);
    });
}
