//! Makes one tree of a project's files, and of those that `include` and `extends` name.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::context::{Context, Scope, check_depth};
use super::merge::{finish, merge};
use super::node::{NODE_BYTES, Node, Value};
use super::schema::{PROJECT, SERVICE};
use super::{Result, complete, discover, expand, interpolate, paths, yaml};
use crate::diagnostic::{Diagnostic, Location};

/// Parses the documents of the project's own files.
pub fn read_all(context: &mut Context, files: &[PathBuf]) -> Result<Vec<Node>> {
    let mut documents = Vec::new();
    for file in files {
        let (text, start) = context.read(file, None)?;
        documents.extend(yaml::parse(context, &text, start)?);
    }
    Ok(documents)
}

/// Merges the documents in order.
pub fn project(context: &mut Context, scope: &Scope, documents: Vec<Node>) -> Result<Node> {
    let tree = Assembler::new(context, scope, Vec::new()).assemble(documents)?;
    tree.ok_or_else(|| Diagnostic::new("the Compose file is empty"))
}

/// Assembles the main project, or an included one.
struct Assembler<'a, 'options> {
    context: &'a mut Context<'options>,
    scope: &'a Scope,
    /// The files that led here by `include`.
    includes: Vec<PathBuf>,
    /// The interpolated documents of the files that `extends` has named.
    extended_files: BTreeMap<PathBuf, Vec<Node>>,
}

impl<'a, 'options> Assembler<'a, 'options> {
    fn new(context: &'a mut Context<'options>, scope: &'a Scope, includes: Vec<PathBuf>) -> Self {
        Self {
            context,
            scope,
            includes,
            extended_files: BTreeMap::new(),
        }
    }

    fn assemble(&mut self, documents: Vec<Node>) -> Result<Option<Node>> {
        let Some(mut tree) = documents.first().map(|first| first.derive(Value::Null)) else {
            return Ok(None);
        };
        for document in documents {
            let document = self.document(document)?;
            self.add(&mut tree, document)?;
        }
        complete::scoped_values(self.context, &mut tree, self.scope)?;
        Ok(Some(tree))
    }

    fn add(&mut self, tree: &mut Node, document: Node) -> Result<()> {
        // Each merge walks the whole tree, so their number must count towards the limit.
        self.context.charge(tree.size() / 8, &document.location)?;
        merge(tree, document, &PROJECT);
        finish(tree, &PROJECT);
        Ok(())
    }

    /// Resolves one document, with what it includes and extends.
    fn document(&mut self, mut document: Node) -> Result<Node> {
        self.interpolate(&mut document)?;
        expand::document(self.context, self.scope, &mut document)?;

        let mut tree = document.derive(Value::Null);
        // Where included files define the same thing, the first wins.
        for entry in document.items("include").iter().rev() {
            if let Some(included) = self.include(entry)? {
                self.add(&mut tree, included)?;
            }
        }
        document.remove("include");
        merge(&mut tree, document, &PROJECT);

        let unextended = tree.clone();
        for (_, service) in tree.entries_mut("services") {
            self.extend(service, &unextended)?;
        }
        Ok(tree)
    }

    fn interpolate(&mut self, document: &mut Node) -> Result<()> {
        interpolate::tree(self.context, document, &self.scope.variables)?;
        self.context.stop_on_error()
    }

    fn read(&mut self, file: &Path, named_at: &Location) -> Result<Vec<Node>> {
        if !file.is_absolute() {
            return Err(Diagnostic::at(
                named_at,
                "only a local file can be included or extended",
            ));
        }
        let (text, start) = self.context.read(file, Some(named_at))?;
        yaml::parse(self.context, &text, start)
    }

    /// The same variables with another directory.
    fn scope_in(&mut self, directory: PathBuf, location: &Location) -> Result<Scope> {
        let variables = self.scope.variables.clone();
        let sizes = variables
            .iter()
            .map(|(name, value)| NODE_BYTES + name.len() + value.len());
        self.context.charge(sizes.sum(), location)?;
        Ok(Scope {
            directory,
            variables,
        })
    }

    /// Loads an entry of `include` as a project with its own directory and `.env`.
    fn include(&mut self, entry: &Node) -> Result<Option<Node>> {
        let paths_at = |key| {
            Vec::from_iter(
                entry
                    .items(key)
                    .iter()
                    .filter_map(Node::as_text)
                    .map(PathBuf::from),
            )
        };
        let files = paths_at("path");
        let first = files
            .first()
            .ok_or_else(|| entry.error("`include` needs a path"))?;
        if self.includes.contains(first) {
            return Err(entry.error("`include` forms a cycle"));
        }
        let includes = [&self.includes, &files[..1]].concat();
        check_depth(includes.len(), "`include`", &entry.location)?;
        let mut documents = Vec::new();
        for file in &files {
            documents.extend(self.read(file, &entry.location)?);
        }

        let directory = entry
            .text("project_directory")
            .filter(|path| path.starts_with('/'));
        let mut scope = self.scope_in(
            directory.map_or_else(|| paths::parent(first), PathBuf::from),
            &entry.location,
        )?;
        let mut env_files = paths_at("env_file");
        if env_files.is_empty() {
            env_files = discover::default_env_files(&scope.directory);
        }
        discover::add_variables(self.context, &mut scope.variables, &env_files)?;

        let mut tree = Assembler::new(self.context, &scope, includes).assemble(documents)?;
        if let Some(sections) = tree.as_mut().and_then(Node::as_map_mut) {
            sections.retain(|key, _| !key.starts_with("x-"));
        }
        Ok(tree)
    }

    /// Merges a service of `document` onto the chain of services that it extends.
    fn extend(&mut self, service: &mut Node, document: &Node) -> Result<()> {
        let mut derived = Vec::new();
        let mut visited = Vec::new();
        let mut file = None;
        while let Some(extends) = service
            .remove("extends")
            .filter(|extends| !extends.is_null())
        {
            let name = extends
                .text("service")
                .ok_or_else(|| extends.error("`extends` needs a service"))?;
            file = extends.text("file").map(PathBuf::from).or(file);
            let link = (file.clone(), name.to_owned());
            if visited.contains(&link) {
                return Err(extends.error("`extends` forms a cycle"));
            }
            visited.push(link);
            check_depth(visited.len(), "`extends`", &extends.location)?;

            let base = match &file {
                Some(file) => self.service_of_file(file, name, &extends.location)?,
                None => find_service(document, name),
            };
            let base = base
                .ok_or_else(|| extends.error(format!("cannot extend {name}: no such service")))?;
            self.context.charge(base.size(), &extends.location)?;
            derived.push(std::mem::replace(service, base));
        }

        for later in derived.into_iter().rev() {
            finish(service, &SERVICE);
            service.location = later.location.clone();
            let tag = later.tag;
            merge(service, Node { tag: None, ..later }, &SERVICE);
            service.tag = tag;
        }
        Ok(())
    }

    /// One service of another file. The rest of that file need not be valid.
    fn service_of_file(
        &mut self,
        file: &Path,
        name: &str,
        named_at: &Location,
    ) -> Result<Option<Node>> {
        if !self.extended_files.contains_key(file) {
            let mut documents = self.read(file, named_at)?;
            documents
                .iter_mut()
                .try_for_each(|document| self.interpolate(document))?;
            self.extended_files.insert(file.to_owned(), documents);
        }

        let scope = self.scope_in(paths::parent(file), named_at)?;
        let mut merged = None;
        for mut service in self.extended_files[file]
            .iter()
            .filter_map(|document| find_service(document, name))
        {
            expand::service(self.context, &scope, &mut service, name)?;
            let base = merged.get_or_insert_with(|| service.derive(Value::Null));
            finish(base, &SERVICE);
            merge(base, service, &SERVICE);
        }
        Ok(merged)
    }
}

fn find_service(document: &Node, name: &str) -> Option<Node> {
    document.get("services")?.get(name).cloned()
}
