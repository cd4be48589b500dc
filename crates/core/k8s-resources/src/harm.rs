//! Applies the safeguards of admission to the writes that follow from objects.

use crate::Refusal;
use ikada_admission::{
    Context, applied,
    safeguards::{Intent, find_harm, may_harm},
};
use ikada_world::{Op, World};

/// `reads_mesh` says whether the refusal may name a permission or a proxy.
pub(crate) async fn check_harm(
    cx: Context<'_>,
    ops: &[Op],
    reads_mesh: bool,
) -> Result<(), Refusal> {
    match find_harm(cx, ops, Intent::Change).await {
        Ok(None) => Ok(()),
        Ok(Some(harm)) => Err(Refusal::of_admission(
            harm.key.kind,
            harm.into_error(reads_mesh),
        )),
        Err(error) => Err(Refusal::Unavailable(error.to_string())),
    }
}

/// Judges each write by what the earlier ones have left. A webhook cannot, because it does not know
/// which of the writes that it has allowed will be stored.
pub struct WriteSequence<'a> {
    cx: Context<'a>,
    world: World,
}

impl<'a> WriteSequence<'a> {
    /// Begins at the context's world.
    pub fn new(cx: Context<'a>) -> Self {
        let world = cx.world.clone();
        WriteSequence { cx, world }
    }

    /// Adds the admitted operations of one write.
    ///
    /// # Errors
    /// They would lift a protection, or fail calls. The sequence goes on without them.
    pub async fn push(&mut self, ops: &[Op]) -> Result<(), Refusal> {
        if !ops.iter().any(may_harm) {
            return Ok(());
        }

        let cx = Context {
            world: &self.world,
            ..self.cx
        };
        // The Events of a Mesh are in the namespace `default`, which many can read.
        check_harm(cx, ops, false).await?;

        self.world = applied(&self.world, ops.to_vec(), self.cx.now);
        Ok(())
    }
}
