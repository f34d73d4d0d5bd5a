//! Servers that come back under another address, and disks that come back in another server. Who has a volume
//! attached hears of it from metad, and has to reach the slices there.

use crate::plan::index;
use crate::rare::Rare;
use crate::sim::Sim;
use reactor::sim::Prng;

/// Makes the chance of addresses another one than the world's.
const ADDRESS_SEED: u64 = 0x6164_6472_0000_0000;
/// Seeds in which servers change their address, modulo 16; in one of them hosts have several volumes.
const ADDRESS_SEEDS: [u64; 2] = [5, 11];

/// Whether a server that starts gets another address.
pub(crate) struct Addresses(Option<Prng>);

impl Addresses {
    pub(crate) fn draw(seed: u64) -> Self {
        let change = ADDRESS_SEEDS.contains(&(seed % 16));
        Self(change.then(|| Prng::new(seed ^ ADDRESS_SEED)))
    }
}

impl Sim {
    /// A server is about to start again.
    pub(crate) fn draw_address(&mut self, server: usize) {
        let Some(prng) = self.addresses.0.as_mut().filter(|_| !self.calm) else {
            return;
        };
        let (listens_elsewhere, trades) = (prng.chance(1, 3), prng.chance(1, 2));
        if listens_elsewhere {
            let it = &mut self.servers[server];
            it.port += 1;
            let port = it.port;
            self.say(format_args!(
                "server {server}: listens at port {port} from now on"
            ));
            self.rare.note(Rare::ServerReaddressed);
        }
        // A disk in another rack would break the rule of its volumes without a fault of metad.
        if trades && self.losses.is_none() {
            self.trade_disks(server);
        }
    }

    /// Two servers that are down get each other's disks. Here a server is where its disk is, so it is their
    /// identities that change places.
    fn trade_disks(&mut self, server: usize) {
        let others = 0..self.servers.len();
        let down = others.filter(|other| *other != server && !self.servers[*other].is_up());
        let down: Vec<usize> = down.collect();
        let Some(prng) = self.addresses.0.as_mut().filter(|_| !down.is_empty()) else {
            return;
        };
        let other = down[index(prng, down.len())];
        let both = self.servers.get_disjoint_mut([server, other]);
        let [one, two] = both.expect("two servers");
        one.trade_identities(two);
        self.say(format_args!(
            "servers {server} and {other}: each has the disk of the other"
        ));
        self.rare.note(Rare::DiskMoved);
    }
}
