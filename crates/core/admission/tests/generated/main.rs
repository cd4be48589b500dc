//! Resources that are generated from one set of examples: whatever is accepted fits the budget, is
//! accepted by Envoy, and is accepted by KDS.

mod allocator;
mod budget;
mod envoy;
mod limits;
mod memory;
mod mesh;
mod patches;
mod shares;
mod warnings;

use ikada_rego_evaluator as _;
