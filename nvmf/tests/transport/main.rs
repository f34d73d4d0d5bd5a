//! Tests of the target and the initiator, over real sockets and in simulation.

#[cfg(test)]
#[path = "../../examples/ram/mod.rs"]
mod ram;

#[cfg(test)]
mod test {
    mod both_ends;
    mod flow_control;
    mod flow_rig;
    mod loopback;
    mod simulated;
}
