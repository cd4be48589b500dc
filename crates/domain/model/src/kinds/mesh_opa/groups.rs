//! Puts the modules of several sets of policies into one document, and says which of them are
//! compiled together.
//!
//! A set gets the inline modules that it uses of the sets that enclose it. A set with a Secret gets
//! none, because any code in its program could read the Secret.

use super::{
    Document, Group, MAX_MODULES, MAX_TOTAL_BYTES, Module, document::too_many, policies::Set,
    references::References,
};

/// The most bytes of all programs of a proxy. A library counts once for each that uses it.
const MAX_COMPILED_BYTES: usize = 4 * MAX_TOTAL_BYTES;

/// Why a set has no program.
#[derive(Clone, Debug, thiserror::Error)]
enum Fault {
    #[error("{0}")]
    Unreadable(String),
    #[error("{}", too_many())]
    NoRoom,
    #[error(
        "it uses a package of another policy, and one of the two has a module from a Secret. List \
         all modules that it needs in its own appendPolicies"
    )]
    CrossesSecret,
}

/// A set, and the positions of its modules in the document.
struct Placed<'s> {
    set: &'s Set,
    modules: Vec<usize>,
    /// The fault of its enforced modules, and that of those in shadow mode.
    faults: [Option<Fault>; 2],
}

impl Placed<'_> {
    /// Adds the set's modules of one mode to `all`, either every one or none.
    fn place(&mut self, own: &Document, shadow: bool, all: &mut Vec<Module>) -> Result<(), Fault> {
        if let Some(error) = own.error_of(shadow) {
            return Err(Fault::Unreadable(error.clone()));
        }
        let before = all.len();
        let mut positions = Vec::new();
        for module in own.modules.iter().filter(|module| module.shadow == shadow) {
            let known = all.iter().position(|other| other == module);
            positions.push(known.unwrap_or(all.len()));
            all.extend(known.is_none().then(|| module.clone()));
        }
        if all.len() > MAX_MODULES || bytes(all.iter()) > MAX_TOTAL_BYTES {
            all.truncate(before);
            return Err(Fault::NoRoom);
        }
        self.modules.extend(positions);
        Ok(())
    }
}

fn bytes<'m>(modules: impl Iterator<Item = &'m Module>) -> usize {
    modules.map(|module| module.source().len()).sum()
}

/// Finds the modules of each set's program.
struct Linker<'a> {
    sets: &'a [Placed<'a>],
    modules: &'a [Module],
    references: Vec<References<'a>>,
    /// Whether the module of a row uses that of a column.
    uses: Vec<Vec<bool>>,
    compiled_bytes: usize,
}

impl<'a> Linker<'a> {
    fn new(sets: &'a [Placed<'a>], modules: &'a [Module]) -> Self {
        let references = Vec::from_iter(modules.iter().map(|it| References::of(it.source())));
        let uses = references
            .iter()
            .map(|user| references.iter().map(|used| user.uses(used)).collect())
            .collect();
        Linker {
            sets,
            modules,
            references,
            uses,
            compiled_bytes: 0,
        }
    }

    fn modules_of(&self, placed: &Placed<'_>, shadow: bool) -> Result<Vec<usize>, Fault> {
        if let Some(fault) = &placed.faults[usize::from(shadow)] {
            return Err(fault.clone());
        }
        let all = placed.modules.iter().copied();
        Ok(all
            .filter(|at| self.modules[*at].takes_part(shadow))
            .collect())
    }

    /// The modules of the sets that enclose this one.
    fn offered_to(&self, set: &Set, shadow: bool) -> Result<Vec<usize>, Fault> {
        let mut offered = Vec::new();
        for wider in self.sets.iter().filter(|other| other.set.encloses(set)) {
            match self.modules_of(wider, shadow) {
                Ok(modules) => offered.extend(modules),
                // A library that is missing would be undefined, which can allow a request.
                Err(fault) if set.secrets.is_empty() => return Err(fault),
                Err(_) => {}
            }
        }
        offered.sort_unstable();
        offered.dedup();
        Ok(offered)
    }

    fn libraries(&self, set: &Set, own: &[usize], shadow: bool) -> Result<Vec<usize>, Fault> {
        let is_visible = |at: usize| set.secrets.is_empty() && self.modules[at].secret.is_none();
        let package = |at: usize| &self.references[at].package;
        let (mut libraries, mut others): (Vec<usize>, Vec<usize>) = self
            .offered_to(set, shadow)?
            .into_iter()
            .filter(|at| !own.contains(at))
            .partition(|at| own.iter().any(|own| package(*own) == package(*at)));
        // A wider policy's decision in the same package is asked separately.
        libraries.retain(|at| !self.modules[*at].decides);
        if !libraries.iter().all(|at| is_visible(*at)) {
            return Err(Fault::CrossesSecret);
        }
        let mut unread = [own, libraries.as_slice()].concat();
        while let Some(user) = unread.pop() {
            for used in others.extract_if(.., |at| self.uses[user][*at]) {
                if !is_visible(used) {
                    return Err(Fault::CrossesSecret);
                }
                libraries.push(used);
                unread.push(used);
            }
        }
        Ok(libraries)
    }

    /// Gives a group the modules of a set.
    fn link(&mut self, placed: &Placed<'_>, group: &mut Group) -> Result<(), Fault> {
        let own = self.modules_of(placed, group.shadow)?;
        let libraries = self.libraries(placed.set, &own, group.shadow)?;
        let size = bytes(own.iter().chain(&libraries).map(|at| &self.modules[*at]));
        if self.compiled_bytes + size > MAX_COMPILED_BYTES {
            return Err(Fault::NoRoom);
        }
        self.compiled_bytes += size;
        group.modules = own;
        group.libraries = libraries;
        Ok(())
    }

    fn group(&mut self, placed: &Placed<'_>, shadow: bool) -> Group {
        let mut group = Group {
            policies: placed.set.names.clone(),
            shadow,
            ..Group::default()
        };
        if let Err(fault) = self.link(placed, &mut group) {
            let first = group.policies.first().map_or("", String::as_str);
            group.error = Some(format!("{first}: {fault}"));
            group.lacks_room = matches!(fault, Fault::NoRoom);
        }
        group
    }
}

fn is_asked(set: &Set, shadow: bool) -> bool {
    if shadow {
        set.conf
            .items()
            .iter()
            .any(|item| item.decides() && item.is_shadow())
    } else {
        set.enforces
    }
}

/// `documents` has the document of each set alone.
pub(super) fn combine(sets: &[Set], documents: Vec<Document>, is_overfull: bool) -> Document {
    let mut modules = Vec::new();
    let mut all = Vec::from_iter(sets.iter().map(|set| Placed {
        set,
        modules: Vec::new(),
        faults: [None, None],
    }));
    // A module in shadow mode must not take the room of one that is enforced.
    for shadow in [false, true] {
        for (placed, own) in all.iter_mut().zip(&documents) {
            placed.faults[usize::from(shadow)] = placed.place(own, shadow, &mut modules).err();
        }
    }
    let mut linker = Linker::new(&all, &modules);
    let mut groups: Vec<Group> = Vec::new();
    for shadow in [false, true] {
        let asked = all.iter().filter(|placed| is_asked(placed.set, shadow));
        groups.extend(asked.map(|placed| linker.group(placed, shadow)));
    }
    groups.extend(is_overfull.then(|| Group {
        error: Some(too_many()),
        lacks_room: true,
        ..Group::default()
    }));
    let first_error = |shadow: bool| {
        let mut of_mode = groups.iter().filter(|group| group.shadow == shadow);
        of_mode.find_map(|group| group.error.clone())
    };
    Document {
        error: first_error(false),
        shadow_error: first_error(true),
        logs_decisions: documents.iter().any(|own| own.logs_decisions),
        only_observes: false,
        modules,
        groups,
    }
}
