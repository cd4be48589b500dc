//! Keeps compiled regular expressions. The constant ones of a program are compiled with it, and the
//! others at their first use.
//!
//! A search needs memory of its own, which grows with use. So each thread searches with copies, of
//! which it keeps a bounded number. A copy shares the compiled form.

use super::{Builtin, args::Outcome};
use crate::evaluator::{language::ConstantCall, value::Value};
use ikada_rego_workers::thread_time;
use regex::Regex;
use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

/// The most estimated bytes of a program's constant patterns, and the CPU time to compile them.
/// Both are half of what a compilation may take. Further ones are treated like computed ones.
const CONSTANT_BYTES: usize = 64 << 20;
const CONSTANT_TIME: Duration = Duration::from_millis(2500);
/// The most estimated bytes of a thread's copies.
const CACHE_BYTES: usize = 8 << 20;
/// The most memory that one pattern uses to speed up its searches.
pub(super) const SEARCH_BYTES: usize = 64 << 10;
/// What the searches of a small constant pattern take beside the size of its compiled form.
const SMALL_SEARCH_BYTES: usize = 4 << 10;

/// A pattern with its estimated size.
#[derive(Clone)]
pub(super) struct Compiled {
    pub regex: Rc<Regex>,
    pub bytes: usize,
}

/// The patterns that are compiled with a program.
#[derive(Default)]
pub(crate) struct ConstantPatterns {
    compiled: HashMap<String, (Regex, usize)>,
    bytes: usize,
}

#[derive(Default)]
struct Cache {
    copies: HashMap<String, Compiled>,
    bytes: usize,
    constants: Arc<ConstantPatterns>,
    /// It is set while a program's patterns are being compiled.
    collected: Option<ConstantPatterns>,
}

thread_local! {
    static CACHE: RefCell<Cache> = RefCell::default();
    static COMPILATIONS: Cell<usize> = const { Cell::new(0) };
}

/// How many patterns this thread has compiled.
pub fn pattern_compilations() -> usize {
    COMPILATIONS.get()
}

/// The arguments of a built-in that make up its pattern.
pub(crate) fn pattern_arguments(builtin: &Builtin) -> &'static [usize] {
    match builtin.name {
        "glob.match" => &[0, 1],
        "regex.template_match" => &[0, 2, 3],
        "regex.replace" => &[1],
        "regex.match"
        | "re_match"
        | "regex.split"
        | "regex.find_n"
        | "regex.find_all_string_submatch_n" => &[0],
        _ => &[],
    }
}

impl ConstantPatterns {
    /// Compiles the patterns of these calls, by making each call on an empty text.
    pub(crate) fn of(calls: Vec<ConstantCall>) -> Arc<ConstantPatterns> {
        CACHE.set(Cache {
            collected: Some(ConstantPatterns::default()),
            ..Cache::default()
        });
        let deadline = thread_time() + CONSTANT_TIME;
        let has_room = || {
            let bytes = CACHE.with_borrow(|cache| cache.collected.as_ref().map(|it| it.bytes));
            bytes < Some(CONSTANT_BYTES) && thread_time() < deadline
        };

        for ConstantCall { builtin, arguments } in calls {
            let Some((patterns, delimiters)) = arguments.split_first() else {
                continue;
            };
            for pattern in patterns.iter().take_while(|_| has_room()) {
                let mut call = vec![Value::from(""); builtin.arity];
                let known = delimiters.iter().filter_map(|values| values.first());
                for (at, value) in pattern_arguments(builtin)
                    .iter()
                    .zip([pattern].into_iter().chain(known))
                {
                    call[*at] = value.clone();
                }
                // An evaluation reports a pattern that cannot be compiled.
                drop(builtin.call(&call));
            }
        }
        Arc::new(CACHE.take().collected.unwrap_or_default())
    }

    /// Makes this thread's next evaluation use them.
    pub(crate) fn install(self: &Arc<Self>) {
        CACHE.with_borrow_mut(|cache| {
            if !Arc::ptr_eq(&cache.constants, self) {
                *cache = Cache {
                    constants: self.clone(),
                    ..Cache::default()
                };
            }
        });
    }
}

/// Returns a pattern from the cache, or else from `compile`.
pub(super) fn get(
    pattern: &str,
    compile: impl FnOnce() -> Outcome<(Regex, usize)>,
) -> Outcome<Rc<Regex>> {
    let compile = || {
        COMPILATIONS.set(COMPILATIONS.get() + 1);
        compile()
    };
    CACHE.with_borrow_mut(|cache| {
        if let Some(copy) = cache.copies.get(pattern) {
            return Ok(copy.regex.clone());
        }

        if let Some(collected) = &mut cache.collected {
            if !collected.compiled.contains_key(pattern) {
                let (regex, bytes) = compile()?;
                collected.bytes += pattern.len() + bytes + SMALL_SEARCH_BYTES;
                collected
                    .compiled
                    .insert(pattern.to_owned(), (regex, bytes));
            }
            return Ok(Rc::new(collected.compiled[pattern].0.clone()));
        }

        let (regex, bytes) = match cache.constants.compiled.get(pattern) {
            Some((regex, bytes)) => {
                let search_bytes = (bytes + SMALL_SEARCH_BYTES).min(SEARCH_BYTES / 2);
                (regex.clone(), search_bytes)
            }
            None => compile().map(|(regex, bytes)| (regex, bytes + SEARCH_BYTES / 2))?,
        };
        let copy = Compiled {
            regex: Rc::new(regex),
            bytes: pattern.len() + bytes,
        };
        cache.insert(pattern, copy.clone());
        Ok(copy.regex)
    })
}

impl Cache {
    /// Makes room by dropping arbitrary copies. With the oldest, a table that is a little too long
    /// would never find one.
    fn insert(&mut self, pattern: &str, copy: Compiled) {
        while self.bytes + copy.bytes > CACHE_BYTES
            && let Some((_, dropped)) = self.copies.extract_if(|_, _| true).next()
        {
            self.bytes -= dropped.bytes;
        }
        self.bytes += copy.bytes;
        self.copies.insert(pattern.to_owned(), copy);
    }
}
