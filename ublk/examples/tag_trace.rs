//! Generates traces for validation against `tla/TraceUblkDrv.tla`. It runs the real tag and device
//! lifecycle state machines between a simulated kernel driver and a simulated volume. The output
//! has one TLA+ record per line, with an empty line between runs.
//!
//! `tag_trace FIRST_SEED RUNS`

#[path = "tag_trace/world.rs"]
mod world;

fn main() {
    let mut args = std::env::args().skip(1).map(|a| a.parse::<u64>());
    let (Some(Ok(first)), Some(Ok(runs)), None) = (args.next(), args.next(), args.next()) else {
        eprintln!("usage: tag_trace FIRST_SEED RUNS");
        std::process::exit(2);
    };
    for seed in first..first + runs {
        world::World::new(seed)
            .run()
            .iter()
            .for_each(|line| println!("{line}"));
        println!();
    }
}
