//! Where a resource comes from. The origin selects the rules of [`crate::table`] that apply to it.

/// The path by which a resource reaches admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client's PUT or DELETE of one resource.
    Rest,
    /// An item of a client's batch or rollback, or of a preview of one.
    Batch,
    /// A proxy that registers the resource that it has brought along.
    Proxy,
    /// A custom resource or a Secret of Kubernetes, or what is derived from a Pod or a Service.
    Kubernetes,
    /// A KDS peer.
    Sync,
    /// `ikadactl migrate`, which copies another control plane.
    Import,
    /// `ikadactl zone restore-global`, which writes a zone's copies back on the global.
    Restore,
    /// A resource that is stored already, and that the control plane itself examines or edits.
    Stored,
    /// A file that `ikadactl validate` checks without a control plane.
    File,
    /// A file that `ikadactl` is about to send. It gets the checks that kumactl makes at that
    /// point.
    Preflight,
}

/// A set of origins, with one bit for each.
pub(crate) type Origins = u16;

impl Origin {
    pub(crate) const fn bit(self) -> Origins {
        1 << self as u16
    }

    pub(crate) const fn is_in(self, origins: Origins) -> bool {
        self.bit() & origins != 0
    }
}
