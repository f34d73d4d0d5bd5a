//! Writes to a volume from here, without a block device: this program is its host meanwhile.

use crate::context::Context;
use crate::failure::Failure;
use crate::output::remark;
use crate::volume::TemporaryHost;
use backup::reader::desk::{self, Clerk, Desk, Started};
use control_api::client::{MetadClient, MetadError};
use control_state::HostId;
use reactor::{Driver, Mailbox};
use shardmap::grant::MembershipRequest;
use shardmap::units::{BlockRange, Epoch, VolumeId};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use uuid::Uuid;
use volume::{
    AttachGrant, HostFault, HostOp, HostRequest, MetadAnswer, VolumeEvent, VolumeOptions, Volumes,
};

/// Orders that may wait for the reactor.
const ORDERS_MAX: usize = 64;
/// Tries to attach, until the storageds know this host.
const ATTEMPTS_MAX: u32 = 50;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(200);

const ENDED: &str = "the thread that writes to the volume ended; see above";

type Told = oneshot::Sender<Result<(), String>>;

enum Order {
    Write(BlockRange, Vec<u8>, Told),
    Flush(Told),
    Metad(MetadAnswer),
    Detach(Told),
}

/// The attachment of the volume to this program's temporary host.
struct Lease {
    client: MetadClient,
    host: HostId,
    volume: VolumeId,
    epoch: Option<Epoch>,
}

impl Lease {
    async fn grant(&mut self) -> Result<shardmap::grant::AttachGrant, MetadError> {
        self.client.want_attached(self.volume, self.host).await?;
        let granted = attach(&self.client, self.volume, self.host).await?;
        self.epoch = Some(granted.epoch);
        Ok(granted)
    }

    async fn give_back(self) -> Result<(), Failure> {
        self.client.want_detached(self.volume).await?;
        if let Some(epoch) = self.epoch {
            self.client.detach(self.volume, epoch).await?;
        }
        Ok(())
    }
}

pub(crate) struct Filler {
    lease: Lease,
    writer: Writer,
    /// Set if the filler registered the host itself, and so has to remove it.
    own_host: Option<TemporaryHost>,
}

impl Filler {
    /// Attaches the volume to a new temporary host named `restore-UUID`.
    pub(super) async fn attach(context: &Context, volume: VolumeId) -> Result<Self, Failure> {
        let uuid = Uuid::new_v4();
        let name = format!("restore-{}", uuid.simple());
        let host = TemporaryHost::register(context, uuid, name).await?;
        match Self::attach_as(context, volume, &host).await {
            Ok(filler) => Ok(Self {
                own_host: Some(host),
                ..filler
            }),
            Err(why) => {
                if let Err(also) = host.remove().await {
                    remark(&format!("ubsctl: cannot remove the temporary host: {also}"));
                }
                Err(why)
            }
        }
    }

    /// Attaches the volume to a host that the caller has registered and will remove.
    pub(crate) async fn attach_as(
        context: &Context,
        volume: VolumeId,
        host: &TemporaryHost,
    ) -> Result<Self, Failure> {
        let mut lease = Lease {
            client: context.client.clone(),
            host: host.id,
            volume,
            epoch: None,
        };
        let identity = (host.nqn.clone(), host.uuid.into_bytes());
        match Writer::start(context, &mut lease, identity).await {
            Ok(writer) => Ok(Self {
                lease,
                writer,
                own_host: None,
            }),
            Err(why) => {
                if let Err(also) = lease.give_back().await {
                    remark(&format!("ubsctl: the new volume stays attached: {also}"));
                }
                Err(why)
            }
        }
    }

    /// At most 32 blocks; fewer writes than orders may wait.
    pub(crate) async fn write(&self, range: BlockRange, bytes: Vec<u8>) -> Result<(), Failure> {
        let order = |tell| Order::Write(range, bytes, tell);
        self.writer.ask(order).await
    }

    pub(crate) async fn flush(&self) -> Result<(), Failure> {
        self.writer.ask(Order::Flush).await
    }

    /// Detaches the volume, and removes the host if [`Self::attach`] registered it.
    pub(crate) async fn detach(self) -> Result<(), Failure> {
        let detached = self.writer.ask(Order::Detach).await;
        let given_back = self.lease.give_back().await;
        let removed = match self.own_host {
            Some(host) => host.remove().await,
            None => Ok(()),
        };
        detached.and(given_back).and(removed)
    }
}

struct Writer {
    orders: Mailbox<Order>,
    asking: AbortHandle,
}

impl Writer {
    async fn start(
        context: &Context,
        lease: &mut Lease,
        host: (String, [u8; 16]),
    ) -> Result<Self, Failure> {
        let options = VolumeOptions {
            attach_wait_ms: u64::try_from(context.timeout.as_millis()).unwrap_or(u64::MAX),
            ..VolumeOptions::default()
        };
        let grant = AttachGrant::new(lease.grant().await?, options);
        let (ask, asked) = mpsc::unbounded_channel();
        let (started, orders) = oneshot::channel();
        let (tell, attached) = oneshot::channel();
        std::thread::spawn(move || run(&grant, host, (ask, tell), started));
        let broken = |_| Failure::error(ENDED);
        let orders = orders.await.map_err(broken)?.map_err(Failure::Error)?;
        let answers = answer(lease.client.clone(), asked, orders.clone());
        let writer = Self {
            orders,
            asking: tokio::task::spawn_local(answers).abort_handle(),
        };
        attached.await.map_err(broken)?.map_err(unwritten)?;
        Ok(writer)
    }

    async fn ask(&self, order: impl FnOnce(Told) -> Order) -> Result<(), Failure> {
        let (tell, told) = oneshot::channel();
        if self.orders.send(order(tell)).is_err() {
            unreachable!("fewer than {ORDERS_MAX} requests are under way");
        }
        let told = told.await.map_err(|_| Failure::error(ENDED))?;
        told.map_err(unwritten)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.asking.abort();
    }
}

fn unwritten(why: String) -> Failure {
    Failure::error(format!("cannot write to the new volume: {why}"))
}

fn describe(fault: HostFault) -> String {
    if fault == HostFault::NoSpace {
        let remedy =
            "a store needs free space and free metadata pages; delete data, or add or grow stores";
        return format!("{fault} ({remedy})");
    }
    fault.to_string()
}

/// The storageds hear of a new host a moment after metad.
async fn attach(
    client: &MetadClient,
    volume: VolumeId,
    host: HostId,
) -> Result<shardmap::grant::AttachGrant, MetadError> {
    let mut attempts = 0;
    loop {
        match client.attach(volume, host).await {
            Err(_) if attempts < ATTEMPTS_MAX => attempts += 1,
            ended => return ended,
        }
        tokio::time::sleep(ATTEMPT_PAUSE).await;
    }
}

async fn answer(
    client: MetadClient,
    mut asked: mpsc::UnboundedReceiver<MembershipRequest>,
    orders: Mailbox<Order>,
) {
    while let Some(ask) = asked.recv().await {
        let answer = client.change_membership(&ask).await;
        let answer = MetadAnswer::of(ask, answer.ok());
        if orders.send(Order::Metad(answer)).is_err() {
            return; // the core asks again
        }
    }
}

type Asks = mpsc::UnboundedSender<MembershipRequest>;

/// The thread: until the volume is let go.
fn run(
    grant: &AttachGrant,
    host: (String, [u8; 16]),
    (ask, attached): (Asks, Told),
    started: Started<Order>,
) {
    let clerk = Writing {
        volume: grant.volume,
        ask,
        attached: Some(attached),
        detached: None,
        starved: VecDeque::new(),
        under_way: BTreeMap::new(),
        next_id: 0,
    };
    let open = |volumes: &mut Volumes, io: &mut dyn Driver| volumes.attach(io, grant);
    desk::serve(host, ([64, 48, 32], ORDERS_MAX), open, started, clerk);
}

struct Writing {
    volume: VolumeId,
    ask: Asks,
    attached: Option<Told>,
    detached: Option<Told>,
    starved: VecDeque<(BlockRange, Vec<u8>, Told)>,
    under_way: BTreeMap<u64, Told>,
    next_id: u64,
}

impl Writing {
    fn begin(&mut self, desk: &mut Desk, io: &mut dyn Driver, op: HostOp, tell: Told) {
        self.next_id += 1;
        let (volume, id) = (self.volume, self.next_id);
        match desk.volumes.submit(io, HostRequest { volume, id, op }) {
            Ok(()) => drop(self.under_way.insert(id, tell)),
            Err(refused) => drop(tell.send(Err(refused.why.to_string()))),
        }
    }

    /// The volume is not here any more.
    fn end(&mut self, desk: &mut Desk, how: Result<(), String>) {
        let tell = self.attached.take().or_else(|| self.detached.take());
        if let Some(tell) = tell {
            drop(tell.send(how)); // one that does not listen has given up
        }
        desk.over = true;
    }
}

impl Clerk for Writing {
    type Order = Order;

    fn on_order(&mut self, desk: &mut Desk, io: &mut dyn Driver, order: Order) {
        match order {
            Order::Write(range, bytes, tell) => self.starved.push_back((range, bytes, tell)),
            Order::Flush(tell) => self.begin(desk, io, HostOp::Flush, tell),
            Order::Metad(answer) => desk.volumes.on_metad(io, answer),
            Order::Detach(tell) => {
                self.detached = Some(tell);
                if !desk.volumes.detach(io, self.volume) {
                    self.end(desk, Err("it was lost before".into()));
                }
            }
        }
    }

    fn feed(&mut self, desk: &mut Desk, io: &mut dyn Driver) {
        while let Some((_, bytes, _)) = self.starved.front() {
            let length = u32::try_from(bytes.len()).expect("at most 32 blocks");
            let Some(mut data) = io.arena().take(length) else {
                return;
            };
            let (range, bytes, tell) = self.starved.pop_front().expect("just seen");
            data.bytes_mut().copy_from_slice(&bytes);
            let (data, fua) = (data.freeze(), false);
            self.begin(desk, io, HostOp::Write { range, data, fua }, tell);
        }
    }

    fn on_event(&mut self, desk: &mut Desk, event: VolumeEvent) {
        match event {
            VolumeEvent::Attached { .. } => {
                if let Some(tell) = self.attached.take() {
                    drop(tell.send(Ok(())));
                }
            }
            VolumeEvent::HostDone { id, result, .. } => {
                let tell = self.under_way.remove(&id).expect("it ends once");
                drop(tell.send(result.map_err(describe)));
            }
            VolumeEvent::AttachFailed { why, .. } => self.end(desk, Err(why.to_string())),
            // Writes end with errors now, and then it is detached.
            VolumeEvent::Failed { .. } => {}
            VolumeEvent::Detached { .. } => self.end(desk, Ok(())),
            VolumeEvent::AskMetad(ask) => drop(self.ask.send(ask)),
            // A snapshot that somebody makes meanwhile is completed by the next who has the volume.
            VolumeEvent::Snapshot(_)
            | VolumeEvent::Remember { .. }
            | VolumeEvent::Progress { .. }
            | VolumeEvent::Resilvered { .. }
            | VolumeEvent::Transition { .. } => {}
        }
    }
}
