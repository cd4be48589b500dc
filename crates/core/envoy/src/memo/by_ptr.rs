//! Keys that compare allocations instead of contents.

use ikada_model::Resource;
use ikada_world::World;
use std::{
    hash::{Hash, Hasher},
    sync::{Arc, Weak},
};

/// Key by identity: the same allocation, which the key keeps alive.
pub(crate) struct ByPtr<T: ?Sized>(pub(crate) Arc<T>);

impl ByPtr<Resource> {
    /// Whether the resource has been edited or deleted. One that is rewritten as it was stays in
    /// use, because no input changes.
    pub(crate) fn is_replaced_in(&self, world: &World) -> bool {
        let own = &self.0;
        world.get(&own.key).is_none_or(|current| {
            !Arc::ptr_eq(current, own) && (current.spec != own.spec || current.labels != own.labels)
        })
    }
}

impl<T: ?Sized> Clone for ByPtr<T> {
    fn clone(&self) -> Self {
        ByPtr(self.0.clone())
    }
}
impl<T: ?Sized> PartialEq for ByPtr<T> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}
impl<T: ?Sized> Eq for ByPtr<T> {}
impl<T: ?Sized> Hash for ByPtr<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).cast::<()>().hash(state);
    }
}

/// A key by identity that does not keep the value alive. Its address is not reused meanwhile.
pub(crate) struct ByWeak<T>(pub(crate) Weak<T>);

impl<T> ByWeak<T> {
    /// Whether the value is gone, so that no equal key can be made.
    pub(crate) fn is_dropped(&self) -> bool {
        self.0.strong_count() == 0
    }
}

impl<T> PartialEq for ByWeak<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }
}
impl<T> Eq for ByWeak<T> {}
impl<T> Hash for ByWeak<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.as_ptr().hash(state);
    }
}
