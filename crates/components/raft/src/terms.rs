//! Where the Raft terms begin that this process has applied.

use ikada_store::Mark;
use ikada_world::NewTerm;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// Terms that are remembered.
const KEPT: usize = 64;

/// The first known entry of each term, oldest first.
#[derive(Default)]
pub(crate) struct Terms(Mutex<VecDeque<Mark>>);

impl Terms {
    /// Has to be called before a world with the entry is published.
    pub fn note(&self, entry: Mark) {
        let mut all = self.0.lock();
        if all.back().is_none_or(|last| last.term < entry.term) {
            if all.len() == KEPT {
                all.pop_front();
            }
            all.push_back(entry);
        }
    }

    pub fn newer(&self, than: u64) -> Option<NewTerm> {
        let all = self.0.lock();
        Some(NewTerm {
            first_index: all.iter().find(|first| first.term > than)?.index,
            term: all.back()?.term,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_entry_after_a_term_is_found_across_several_terms() {
        let terms = Terms::default();
        [(1, 5), (1, 6), (3, 7), (4, 9)]
            .into_iter()
            .for_each(|(term, index)| terms.note(Mark { term, index }));
        assert_eq!(
            terms.newer(1),
            Some(NewTerm {
                term: 4,
                first_index: 7
            })
        );
        assert_eq!(terms.newer(4), None);
    }
}
