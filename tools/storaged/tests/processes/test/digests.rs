//! Tests that, with the default settings, bits that flip between a client and a server reach no application.

use super::client::content;
use super::healing::is_served;
use control_api::{Filter, VolumeView};
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use testcluster::programs::Programs;
use testcluster::run_in_dir;

const CONNECTIONS_MAX: usize = 256;
/// The byte that is corrupted in each of the first large PDUs of a direction: one of the data, and one of the header.
const FLIPS: [usize; 2] = [2000, 12];

/// Forwards PDUs until either side closes. `large_pdus` counts those with volume data.
fn forward(
    mut from: &TcpStream,
    mut to: &TcpStream,
    large_pdus: &AtomicUsize,
) -> std::io::Result<()> {
    loop {
        let mut pdu = vec![0; 8];
        from.read_exact(&mut pdu)?;
        pdu.resize(u32::from_le_bytes(pdu[4..].try_into().unwrap()) as usize, 0);
        from.read_exact(&mut pdu[8..])?;
        if pdu.len() > 16 << 10
            && let Some(at) = FLIPS.get(large_pdus.fetch_add(1, Ordering::Relaxed))
        {
            pdu[*at] ^= 1;
        }
        to.write_all(&pdu)?;
    }
}

fn start_proxy(server: SocketAddr, large_pdus: [Arc<AtomicUsize>; 2]) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for near in listener.incoming().take(CONNECTIONS_MAX) {
            let (Ok(near), Ok(far)) = (near, TcpStream::connect(server)) else {
                continue;
            };
            let directions = [
                (near.try_clone().unwrap(), far.try_clone().unwrap()),
                (far, near),
            ];
            for ((from, to), count) in directions.into_iter().zip(large_pdus.clone()) {
                std::thread::spawn(move || {
                    forward(&from, &to, &count).or_else(|_| to.shutdown(Shutdown::Both))
                });
            }
        }
    });
    address
}

#[test]
fn an_import_and_an_export_repeat_what_was_corrupted_in_transit() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.start_metad();
        it.start_server(1);
        it.serving(1).await;
        it.ctl("volume create first --size 4MiB --replicas 1 --wait")
            .await;
        let volumes = it
            .metad
            .client
            .volumes(Filter::default())
            .await
            .unwrap()
            .list;
        let large_pdus: [Arc<AtomicUsize>; 2] = Default::default();
        let proxy = start_proxy(volumes[0].slices[0].address, large_pdus.clone());
        it.stop("s1");
        it.more = format!("advertise = \"{proxy}\"");
        it.start_server(1);
        let is_proxied = |v: &VolumeView| v.slices[0].address == proxy;
        it.metad
            .one_until("first", "behind the proxy", is_proxied)
            .await;
        it.metad.stores_until(|stores| is_served(&stores[0])).await;

        let image = Vec::from_iter((0..1024).map(|lba| content(lba, 1))).concat();
        std::fs::write(it.path("image"), &image).unwrap();
        it.ctl(&format!(
            "volume import v --from {} --replicas 1",
            it.path("image").display()
        ))
        .await;
        let exported = it.try_ctl("volume export v --to -").await;
        assert!(
            exported.status.success(),
            "{}",
            String::from_utf8_lossy(&exported.stderr)
        );
        assert!(exported.stdout == image);
        assert!(
            large_pdus
                .iter()
                .all(|count| count.load(Ordering::Relaxed) > FLIPS.len())
        );
        let metrics = it.metrics(1).await;
        assert!(
            metrics.contains("{kind=\"digest_errors\"} 2\n"),
            "{metrics}"
        );
    });
}
