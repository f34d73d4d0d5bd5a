//! Simulates servers that return at another address, and disks that return in another server. A volume's holder learns
//! the new address from metad and must reach the slices there.

use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use reactor::sim::Prng;

/// A salt that gives address changes a random stream of their own.
const ADDRESS_SALT: u64 = 0x6164_6472_0000_0000;
/// The seeds, modulo 16, in which servers change their address. In one of the two, hosts have several volumes.
const ADDRESS_SEEDS: [u64; 2] = [5, 11];

/// Decides whether a restarting server gets a new address.
pub(crate) struct Addresses(Option<Prng>);

impl Addresses {
    pub(crate) fn draw(seed: u64) -> Self {
        let change = ADDRESS_SEEDS.contains(&(seed % 16));
        Self(change.then(|| Prng::new(seed ^ ADDRESS_SALT)))
    }
}

impl Sim {
    /// May change the address or the disk of a server that is about to restart.
    pub(crate) fn draw_address(&mut self, server: usize) {
        let Some(prng) = self.addresses.0.as_mut().filter(|_| !self.faults_ended) else {
            return;
        };
        let (changes_port, swaps) = (prng.chance(1, 3), prng.chance(1, 2));
        if changes_port {
            let it = &mut self.servers[server];
            it.port += 1;
            let port = it.port;
            self.log(format_args!("server {server}: now listens on port {port}"));
            self.rare.note(Rare::ServerReaddressed);
        }
        // Moving a disk to another rack would violate its volumes' failure domain through no fault of metad.
        if swaps && self.losses.is_none() {
            self.swap_disks(server);
        }
    }

    /// Swaps the disks of two offline servers. A simulated disk is tied to its machine, so the servers' identities are
    /// swapped instead.
    fn swap_disks(&mut self, server: usize) {
        let others = 0..self.servers.len();
        let down = others.filter(|other| *other != server && !self.servers[*other].is_up());
        let down: Vec<usize> = down.collect();
        let Some(prng) = self.addresses.0.as_mut().filter(|_| !down.is_empty()) else {
            return;
        };
        let other = down[index(prng, down.len())];
        let both = self.servers.get_disjoint_mut([server, other]);
        let [one, two] = both.expect("two servers");
        one.swap_identities(two);
        self.log(format_args!("servers {server} and {other}: disks swapped"));
        self.rare.note(Rare::DiskMoved);
    }
}
