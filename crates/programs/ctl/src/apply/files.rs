//! The documents of a command's files, and the passes over their resources.
//!
//! A pass holds one parsed document at a time. Validation takes most of it, and Ikada's control
//! plane validates again. So what goes there is validated here only if its request fails, to say on
//! which line of which file the mistake is.

use super::{
    objects::{self, Converted, Destination},
    read::{PreparedResource, UNPARSED, ValidResource, identify, resources, validate},
    sources::{self, SourceDocument},
};
use crate::base::{
    args::Root,
    output::{self, warn},
    progress::Step,
};
use anyhow::{Error, Result, anyhow, bail};
use ikada_cli::{Pairs, variables};
use ikada_k8s_resources::is_object;
use ikada_model::yaml::AliasBudget;
use serde_json::Value;
use std::cell::LazyCell;

/// The documents of the sources. Objects of Kubernetes are read for the control plane of `root`,
/// which is asked only if there are any.
pub struct Files<'a> {
    root: Option<&'a Root>,
    documents: Vec<SourceDocument>,
    vars: Value,
    default_mesh: &'a str,
}

/// What a pass makes of each resource. Each mistake is one line.
type ResourceCheck<T> = fn(PreparedResource) -> Result<T, Vec<String>>;

/// One pass over the documents, and what it has found.
#[derive(Default)]
struct ReadPass {
    aliases: AliasBudget,
    destination: Option<Destination>,
    /// The number of the next resource, as kumactl counts them.
    number: usize,
    /// The resources that were passed on.
    accepted: usize,
    /// Each is one line, with its place.
    mistakes: Vec<String>,
    warnings: Vec<String>,
    skipped: Vec<String>,
}

impl ReadPass {
    fn add_mistake(&mut self, source: &str, line: usize, item: &str, text: &str) {
        self.mistakes.push(format!(
            "resource[{}]: {} ({}, line {line}{item})\n",
            self.number,
            output::shown(text),
            output::shown(source)
        ));
    }

    /// It is `None` for an object that is no resource of a mesh.
    fn prepare<T>(
        &mut self,
        mut body: Value,
        default_mesh: &str,
        check: ResourceCheck<T>,
    ) -> Result<Option<T>, Vec<String>> {
        let destination = self.destination.as_ref().filter(|_| is_object(&body));
        let mut warning = None;
        match destination.map(|it| it.convert(&body)).transpose()? {
            Some(Converted::Resource(converted, text)) => {
                body = converted;
                warning = text;
            }
            Some(Converted::Skipped(name)) => {
                self.skipped.push(name);
                return Ok(None);
            }
            None => {}
        }

        let mut resource = identify(body, default_mesh)?;
        resource.is_object = destination.is_some();
        let warning = warning.map(|text| format!("{} {:?}: {text}", resource.kind, resource.name));

        let checked = check(resource)?;
        self.warnings.extend(warning);
        Ok(Some(checked))
    }

    fn print_notes(&self) {
        self.warnings.iter().for_each(|text| warn(text));
        if !self.skipped.is_empty() {
            output::note_line(&objects::skipped_note(&self.skipped));
        }
    }

    /// Prints the mistakes, and returns their error if there are any.
    fn report_mistakes(&self) -> Option<Error> {
        if self.mistakes.is_empty() {
            return None;
        }

        output::note(format_args!("{}", self.mistakes.concat()));
        Some(anyhow!("failed to validate some resources"))
    }
}

impl<'a> Files<'a> {
    /// # Errors
    /// A source cannot be read, or none has a document.
    pub async fn open(
        root: Option<&'a Root>,
        sources: &[String],
        vars: &[Pairs],
        default_mesh: &'a str,
    ) -> Result<Files<'a>> {
        if let Err(unread) = sources::check_complete(sources) {
            warn(&unread.to_string());
        }
        let mut documents = Vec::new();
        for source in sources {
            documents.extend(sources::read(source).await?);
        }
        if documents.is_empty() {
            let names = Vec::from_iter(sources.iter().map(|source| match source.as_str() {
                "-" => "standard input",
                name => name,
            }));
            bail!("there are no resources in {}", names.join(", "));
        }

        vars.iter()
            .filter_map(|v| v.split_note("--var"))
            .for_each(|note| warn(&note));
        let vars = match vars {
            [] => Value::Null,
            given => variables(Pairs::all(given)),
        };
        Ok(Files {
            root,
            documents,
            vars,
            default_mesh,
        })
    }

    async fn pass<T>(
        &self,
        check: ResourceCheck<T>,
        mut accept: impl FnMut(T) -> Result<()>,
    ) -> Result<ReadPass> {
        let step = Step::counted("Reading the files", self.documents.len());
        let mut pass = ReadPass::default();
        for written in &self.documents {
            self.read_document(written, &mut pass, check, &mut accept)
                .await?;
            step.advance(1);
        }
        Ok(pass)
    }

    async fn read_document<T>(
        &self,
        written: &SourceDocument,
        pass: &mut ReadPass,
        check: ResourceCheck<T>,
        accept: &mut impl FnMut(T) -> Result<()>,
    ) -> Result<()> {
        let first_line = || written.document.first_line();
        let (document, bodies) = match resources(&written.document, &self.vars, &mut pass.aliases) {
            Ok(read) => read,
            Err(e) => {
                let line = e.line.unwrap_or_else(first_line);
                pass.add_mistake(&written.source, line, "", &e.text);
                pass.number += 1;
                return Ok(());
            }
        };
        if pass.destination.is_none() && bodies.iter().any(is_object) {
            pass.destination = Some(Destination::of(self.root).await?);
        }

        let lines = LazyCell::new(|| document.lines());
        let is_list = bodies.len() > 1;
        for (position, body) in bodies.into_iter().enumerate() {
            match pass.prepare(body, self.default_mesh, check) {
                Ok(Some(resource)) => {
                    pass.accepted += 1;
                    accept(resource)?;
                }
                Ok(None) => {}
                Err(texts) => {
                    let item = is_list.then(|| format!(", item {}", position + 1));
                    let item = item.unwrap_or_default();
                    for text in &texts {
                        let field = text.strip_prefix(UNPARSED).unwrap_or(text);
                        let line = lines
                            .get(position)
                            .map_or_else(first_line, |it| it.of(field));
                        pass.add_mistake(&written.source, line, &item, text);
                    }
                }
            }
            pass.number += 1;
        }
        Ok(())
    }

    fn require_resources(&self, pass: &ReadPass) -> Result<()> {
        if self.root.is_some() && pass.accepted == 0 && !pass.skipped.is_empty() {
            bail!("the files have no resource of a mesh");
        }
        Ok(())
    }

    /// Passes on each valid resource. What is wrong is printed with its place.
    ///
    /// # Errors
    /// Anything is wrong.
    pub async fn read(&self, mut accept: impl FnMut(ValidResource)) -> Result<()> {
        let accept = |resource| {
            accept(resource);
            Ok(())
        };
        let pass = self.pass(validate, accept).await?;

        let error = pass.report_mistakes();
        pass.print_notes();
        error.map_or_else(|| self.require_resources(&pass), Err)
    }

    /// Every resource, as [`Files::read`] passes it on.
    ///
    /// # Errors
    /// As [`Files::read`].
    pub async fn all(&self) -> Result<Vec<PreparedResource>> {
        let mut all = Vec::new();
        self.read(|valid| all.push(valid.resource)).await?;
        Ok(all)
    }

    /// Passes on each resource that has a type and a name.
    ///
    /// # Errors
    /// A document has none, or `accept` fails. All mistakes of the files are printed then.
    pub(super) async fn read_unvalidated(
        &self,
        accept: impl FnMut(PreparedResource) -> Result<()>,
    ) -> Result<()> {
        let read = self.pass(Ok, accept).await.and_then(|pass| {
            pass.print_notes();
            match pass.mistakes.first() {
                Some(mistake) => bail!("{}", mistake.trim_end()),
                None => self.require_resources(&pass),
            }
        });
        self.or_mistakes(read).await
    }

    /// If a step before the write has failed and the files have mistakes, prints those in the place
    /// of its error.
    ///
    /// # Errors
    /// The step has failed.
    pub async fn or_mistakes<T>(&self, step: Result<T>) -> Result<T> {
        let Err(error) = step else {
            return step;
        };

        let pass = self.pass(validate, |_| Ok(())).await.ok();
        Err(pass.and_then(|it| it.report_mistakes()).unwrap_or(error))
    }
}
