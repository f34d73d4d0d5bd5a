//! The owners in the completion tokens of the front ends.

/// The completion owner of the ublk devices. The token's index identifies the device.
pub(crate) const OWNER_UBLK: u8 = 3;
/// The completion owner of the NBD server.
pub(crate) const OWNER_NBD: u8 = 5;
/// The completion owner of the connections of NBD devices.
pub(crate) const OWNER_NBD_DEVICE_IO: u8 = 6;
/// The completion owner of the jobs that create, resize and stop NBD devices.
pub(crate) const OWNER_NBD_DEVICE_JOBS: u8 = 7;

/// The completion owners that the front ends use. Other users of the same reactor must avoid them.
pub const OWNERS: [u8; 4] = [
    OWNER_UBLK,
    OWNER_NBD,
    OWNER_NBD_DEVICE_IO,
    OWNER_NBD_DEVICE_JOBS,
];
