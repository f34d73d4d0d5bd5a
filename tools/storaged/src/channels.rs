//! The channels between the control thread and the reactor threads.
//!
//! Neither side fails because the other is busy. The control thread waits when a mailbox is full. A reactor must not
//! block, so its channel is unbounded, and the control thread limits the requests that it has to answer.

use crate::metrics::Scrape;
use prometheus_client::registry::Registry;
use reactor::Mailbox;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use storaged_core::reactor_of;
use storaged_shell::{Look, MaintenanceNews, News, Order, Tell};
use store::{Spot, Tally};
use tokio::sync::{mpsc, oneshot};

/// The capacity of a reactor's mailbox.
pub(crate) const ORDERS_MAX: usize = 1024;

/// The capacity of the channel for offline resilver events. Events that do not fit are dropped; see
/// [`News::Maintenance`].
const MAINTENANCE_NEWS_MAX: usize = 256;

/// Receives events, each with the index of its reactor. The channel needs no limit of its own: it holds one answer for
/// each slice request that the server's state machine has in flight, at most one event for each parent of a clone,
/// and a few for each store.
pub(crate) type NewsReceiver = mpsc::UnboundedReceiver<(usize, News)>;
/// Receives the offline resilver events, which may be dropped.
pub(crate) type MaintenanceReceiver = mpsc::Receiver<MaintenanceNews>;

/// The control thread's ends of the channels from the reactors.
#[derive(Debug)]
pub(crate) struct Ears {
    pub(crate) news: NewsReceiver,
    pub(crate) maintenance: MaintenanceReceiver,
    /// Closes when the last reactor has exited.
    pub(crate) gone: mpsc::Receiver<Infallible>,
}

/// A reactor's ends of the channels to the control thread.
#[derive(Debug)]
pub(crate) struct Voice {
    reactor: usize,
    news: mpsc::UnboundedSender<(usize, News)>,
    maintenance: mpsc::Sender<MaintenanceNews>,
    _alive: mpsc::Sender<Infallible>,
}

pub(crate) fn voices(reactors: usize) -> (Vec<Voice>, Ears) {
    let (news, news_in) = mpsc::unbounded_channel();
    let (maintenance, maintenance_in) = mpsc::channel(MAINTENANCE_NEWS_MAX);
    let (alive, gone) = mpsc::channel(1);
    let voice = |reactor| Voice {
        reactor,
        news: news.clone(),
        maintenance: maintenance.clone(),
        _alive: alive.clone(),
    };
    let ears = Ears {
        news: news_in,
        maintenance: maintenance_in,
        gone,
    };
    ((0..reactors).map(voice).collect(), ears)
}

impl Voice {
    pub(crate) fn into_tell(self) -> Tell {
        Box::new(move |news| self.say(news))
    }

    /// Sends an event. Returns false if the control thread is gone.
    fn say(&self, news: News) -> bool {
        if let News::Maintenance(one) = news {
            if let Err(error) = self.maintenance.try_send(one) {
                tracing::debug!(%error, "dropped an offline resilver event for the control thread");
            }
            return !self.maintenance.is_closed();
        }
        self.news.send((self.reactor, news)).is_ok()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Reactors(Arc<[Mailbox<Order>]>);

impl Reactors {
    pub(crate) fn new(mailboxes: Vec<Mailbox<Order>>) -> Self {
        Self(mailboxes.into())
    }

    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    pub(crate) async fn order(&self, order: Order) {
        for (reactor, order) in order.deal(self.count()) {
            send(&self.0[reactor], order).await;
        }
    }

    /// Counts part of the space that a store's slices use, starting at `from`. Returns `None` if the store is not open.
    pub(crate) async fn tally(&self, store_index: usize, from: Spot) -> Option<Tally> {
        let (answer, answered) = oneshot::channel();
        let look = Look(Box::new(move |figures| {
            let mut stores = figures.slices.stores();
            let store = stores.find(|(index, _)| *index == store_index);
            let tally = store.map(|(_, store)| store.tally(from, LOOKS_AT_ONCE));
            // The receiver is gone only when the program exits.
            drop(answer.send(tally));
        }));
        let reactor = reactor_of(store_index, self.count());
        send(&self.0[reactor], Order::Look(look)).await;
        answered.await.ok().flatten()
    }

    /// Collects the metrics of all reactors, one after another.
    pub(crate) async fn scrape(&self, names: &Arc<[String]>) -> Registry {
        let mut scrape = Scrape::new(Arc::clone(names));
        for mailbox in &*self.0 {
            let (answer, answered) = oneshot::channel();
            let look = Look(Box::new(move |figures| {
                scrape.add(figures);
                // A scraper that has disconnected needs no answer.
                drop(answer.send(scrape));
            }));
            send(mailbox, Order::Look(look)).await;
            match answered.await {
                Ok(so_far) => scrape = so_far,
                // The reactor is exiting, and so is the program.
                Err(_) => return Registry::default(),
            }
        }
        scrape.registry()
    }
}

/// The number of lookups in a store's extent map per reactor iteration. They take a few microseconds.
const LOOKS_AT_ONCE: usize = 512;

/// Sends a message to a reactor, and waits while its mailbox is full.
async fn send(mailbox: &Mailbox<Order>, order: Order) {
    let mut order = order;
    while let Err(back) = mailbox.send(order) {
        order = back;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
