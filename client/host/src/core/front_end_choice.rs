//! Decides how a host presents an attached volume: as a ublk device, as a device of the kernel's NBD client, or as an
//! NBD export.

use shardmap::device::Via;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrontEndKind {
    Ublk,
    NbdDevice,
    NbdExport,
}

/// What the configuration and the privileges of clientd allow.
#[derive(Clone, Debug, Default)]
pub struct FrontEndPolicy {
    /// Why the configuration excludes ublk, with the remedy.
    pub ublk_refusal: Option<&'static str>,
    /// Whether the kernel's NBD client replaces ublk where that is excluded or unavailable.
    pub nbd_devices: bool,
    /// Why the process may not serve any block device, with the remedy.
    pub missing_privileges: Option<String>,
}

/// What the kernel has at the time of an attach.
#[derive(Clone, Copy, Debug)]
pub struct KernelDevices {
    pub has_ublk: bool,
    /// An earlier clientd has left an NBD device for this attachment.
    pub has_nbd_leftover: bool,
}

impl FrontEndPolicy {
    /// Chooses the front end of an attachment. `examine` is called only if the choice depends on the kernel.
    pub fn choose(
        &self,
        via: Via,
        examine: impl FnOnce() -> Result<KernelDevices, String>,
    ) -> Result<FrontEndKind, String> {
        let refuse = |reason: &str| {
            Err(format!(
                "{reason}, or detach the volume and attach it with --via nbd"
            ))
        };
        match (via, self.ublk_refusal, &self.missing_privileges) {
            (Via::Nbd | Via::NbdTcp, ..) => Ok(FrontEndKind::NbdExport),
            (_, _, Some(reason)) => refuse(reason),
            (Via::Ublk, Some(reason), _) => refuse(reason),
            (Via::Auto, Some(_), _) if self.nbd_devices => Ok(FrontEndKind::NbdDevice),
            (Via::Auto, Some(_), _) => Ok(FrontEndKind::NbdExport),
            // A device keeps its driver, even if ublk has been loaded since its creation.
            (Via::Auto, None, _) if self.nbd_devices => Ok(match examine()? {
                KernelDevices {
                    has_ublk: true,
                    has_nbd_leftover: false,
                } => FrontEndKind::Ublk,
                _ => FrontEndKind::NbdDevice,
            }),
            (Via::Auto | Via::Ublk, None, _) => Ok(FrontEndKind::Ublk),
        }
    }
}

#[cfg(test)]
mod test {
    use super::FrontEndKind::{NbdDevice, NbdExport, Ublk};
    use super::*;

    #[test]
    fn ublk_is_the_default_and_nbd_devices_replace_it_only_on_request() {
        for (ublk_refusal, nbd_devices, has_ublk, has_nbd_leftover, expected) in [
            (None, false, false, false, Ublk),
            (Some("off"), false, true, false, NbdExport),
            (None, true, true, false, Ublk),
            (None, true, true, true, NbdDevice),
            (None, true, false, false, NbdDevice),
            (Some("off"), true, true, false, NbdDevice),
        ] {
            let policy = FrontEndPolicy {
                ublk_refusal,
                nbd_devices,
                missing_privileges: None,
            };
            let kernel = KernelDevices {
                has_ublk,
                has_nbd_leftover,
            };
            let choose = |via| policy.choose(via, || Ok(kernel));
            assert_eq!(choose(Via::Auto), Ok(expected), "{policy:?} {kernel:?}");
            assert_eq!(choose(Via::Nbd), Ok(NbdExport));
            assert_eq!(
                choose(Via::Ublk).ok(),
                ublk_refusal.is_none().then_some(Ublk)
            );
        }
    }

    #[test]
    fn without_privileges_only_exports_are_served() {
        let policy = FrontEndPolicy {
            nbd_devices: true,
            missing_privileges: Some("run it as root".to_owned()),
            ublk_refusal: None,
        };
        let choose = |via| policy.choose(via, || unreachable!());
        assert_eq!(choose(Via::NbdTcp), Ok(NbdExport));
        let refusal = choose(Via::Auto).unwrap_err();
        assert!(refusal.contains("as root") && refusal.contains("--via nbd"));
    }
}
