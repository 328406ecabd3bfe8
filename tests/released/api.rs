//! Writes the public API of a release as a program that uses every item of it, from the JSON of rustdoc. What is
//! gone, takes other arguments or returns another type does not compile any more. Nor does an async function whose
//! future is no longer `Send`.
//!
//! `make` builds this as an example of that release.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write;

use serde_json::Value;

/// Items that are public at other paths than where they are defined.
const ELSEWHERE: &[(&str, &str)] = &[
    ("alloc::collections::btree::map::", "std::collections::"),
    ("alloc::collections::btree::set::", "std::collections::"),
    ("bytes::buf::buf_impl::", "bytes::"),
    ("bytes::buf::buf_mut::", "bytes::"),
    ("bytes::bytes::", "bytes::"),
    ("core::future::future::", "std::future::"),
    ("core::net::ip_addr::", "std::net::"),
    ("core::net::socket_addr::", "std::net::"),
    ("core::ops::control_flow::", "std::ops::"),
    ("core::ops::deref::", "std::ops::"),
    ("core::ops::index::", "std::ops::"),
    ("core::ops::range::", "std::ops::"),
    ("core::str::traits::", "std::str::"),
    ("http::", "tonic::codegen::http::"),
    ("prost::error::", "prost::"),
    ("prost::message::", "prost::"),
    ("prost::name::", "prost::"),
    ("prost_types::protobuf::", "prost_types::"),
    ("rcgen::error::", "rcgen::"),
    ("rustls::error::", "rustls::"),
    ("serde_core::de::DeserializeOwned", "serde::de::DeserializeOwned"),
    ("serde_core::de::", "serde::"),
    ("serde_core::ser::", "serde::"),
    ("std::io::error::", "std::io::"),
    ("tokio::net::tcp::listener::", "tokio::net::"),
    ("tokio::runtime::handle::", "tokio::runtime::"),
    ("tonic::request::", "tonic::"),
    ("tonic::response::", "tonic::"),
    ("tonic::service::router::", "tonic::service::"),
    ("tonic::status::", "tonic::"),
    ("tower_service::", "tower::"),
    ("alloc::", "std::"),
    ("core::", "std::"),
];

/// What every program can name without a path.
const PRELUDE: &[&str] = &[
    "AsRef",
    "Box",
    "Clone",
    "Copy",
    "Default",
    "DoubleEndedIterator",
    "Eq",
    "ExactSizeIterator",
    "FromIterator",
    "Fn",
    "FnMut",
    "FnOnce",
    "From",
    "Into",
    "IntoIterator",
    "Iterator",
    "Option",
    "Ord",
    "PartialEq",
    "PartialOrd",
    "Result",
    "Send",
    "Sized",
    "String",
    "Sync",
    "Unpin",
    "Vec",
];
/// Traits that no program can name, or that follow from others.
const UNNAMED: &[&str] = &["Drop", "Freeze", "RefUnwindSafe", "StructuralPartialEq", "UnsafeUnpin", "UnwindSafe"];

const SIM: &str = "#[cfg(feature = \"sim\")] ";

fn main() -> Result<(), Box<dyn Error>> {
    let file = std::env::args().nth(1).ok_or("the JSON file is missing")?;
    let docs: Value = serde_json::from_reader(std::io::BufReader::new(std::fs::File::open(file)?))?;
    let mut api = Api::new(&docs);
    api.walk(&docs["root"], "c");
    print!("{}", api.program());
    Ok(())
}

struct Api<'a> {
    docs: &'a Value,
    /// Where each item can be named, by its id.
    paths: BTreeMap<String, BTreeSet<String>>,
    /// Functions without `fn` and name, and whether they are async.
    lines: BTreeSet<(bool, String)>,
    /// The traits of each type, with its parameters.
    traits: BTreeMap<(String, Generics), BTreeSet<String>>,
}

/// Parameters, and what stands behind `where`.
type Generics = (Vec<String>, Vec<String>);

/// The kind of an item and what is particular to it.
fn kind(item: &Value) -> (&str, &Value) {
    let inner = item["inner"].as_object().and_then(|inner| inner.iter().next());
    inner.map_or(("", &Value::Null), |(kind, inner)| (kind, inner))
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn joined(parts: impl IntoIterator<Item = String>, between: &str) -> String {
    parts.into_iter().collect::<Vec<_>>().join(between)
}

impl<'a> Api<'a> {
    fn new(docs: &'a Value) -> Self {
        Self { docs, paths: BTreeMap::new(), lines: BTreeSet::new(), traits: BTreeMap::new() }
    }

    fn item(&self, id: &Value) -> &'a Value {
        &self.docs["index"][id.to_string()]
    }

    /// Finds out where every item is public.
    fn walk(&mut self, module: &Value, path: &str) {
        for id in list(&kind(self.item(module)).1["items"]) {
            let item = self.item(id);
            let (what, inner) = kind(item);
            match what {
                "use" if inner["is_glob"] == true => self.walk(&inner["id"], path),
                "use" => self.name(&inner["id"], &format!("{path}::{}", text(&inner["name"]))),
                _ => self.name(id, &format!("{path}::{}", text(&item["name"]))),
            }
        }
    }

    fn name(&mut self, id: &Value, path: &str) {
        let new = self.paths.entry(id.to_string()).or_default().insert(path.to_owned());
        if new && kind(self.item(id)).0 == "module" {
            self.walk(id, path);
        }
    }

    /// The shortest path of an item of this crate; none if it cannot be named.
    fn path(&self, id: &Value) -> Option<&str> {
        let all = self.paths.get(&id.to_string())?.iter();
        all.min_by_key(|path| path.len()).map(String::as_str)
    }

    /// The path of a type or trait with its arguments.
    fn resolved(&self, path: &Value) -> Option<String> {
        let external = &self.docs["paths"][path["id"].to_string()];
        let name = match self.path(&path["id"]) {
            Some(name) => name.to_owned(),
            // Items that the documentation hides have no entry at all.
            None if external.is_null() || external["crate_id"] == 0 => return None,
            None => {
                let full = joined(list(&external["path"]).map(|part| text(part).to_owned()), "::");
                let name = full.rsplit("::").next().unwrap_or(&full);
                if PRELUDE.contains(&name) && !full.starts_with("std::") && external["crate_id"] != 0 {
                    name.to_owned()
                } else {
                    let public = ELSEWHERE
                        .iter()
                        .find_map(|(at, public)| full.strip_prefix(at).map(|rest| format!("{public}{rest}")));
                    public.unwrap_or(full)
                }
            }
        };
        Some(name + &self.arguments(&path["args"])?)
    }

    fn arguments(&self, args: &Value) -> Option<String> {
        if let Some(sugar) = args.get("parenthesized") {
            let inputs: Option<Vec<_>> = list(&sugar["inputs"]).map(|one| self.ty(one)).collect();
            return Some(format!("({}){}", inputs?.join(", "), self.returned(&sugar["output"])?));
        }
        let angles = &args["angle_bracketed"];
        let given = list(&angles["args"]).map(|one| match one {
            _ if one.get("type").is_some() => self.ty(&one["type"]),
            _ if one.get("lifetime").is_some() => Some(text(&one["lifetime"]).to_owned()),
            _ => Some(text(&one["const"]["expr"]).to_owned()),
        });
        let bound = list(&angles["constraints"]).map(|one| {
            let name = text(&one["name"]);
            match one["binding"].get("equality") {
                Some(term) => Some(format!("{name} = {}", self.ty(&term["type"])?)),
                None => Some(format!("{name}: {}", self.bounds(&one["binding"]["constraint"])?)),
            }
        });
        let all: Option<Vec<_>> = given.chain(bound).collect();
        let all = all?.join(", ");
        Some(if all.is_empty() { all } else { format!("<{all}>") })
    }

    fn returned(&self, output: &Value) -> Option<String> {
        match output {
            Value::Null => Some(String::new()),
            output => Some(format!(" -> {}", self.ty(output)?)),
        }
    }

    /// A type as it is written; none if some part of it cannot be named.
    fn ty(&self, ty: &Value) -> Option<String> {
        let (what, inner) = ty.as_object()?.iter().next()?;
        let each = |all: &Value| list(all).map(|one| self.ty(one)).collect::<Option<Vec<_>>>();
        Some(match what.as_str() {
            "resolved_path" => self.resolved(inner)?,
            "generic" | "primitive" => match text(inner) {
                "never" => "!".to_owned(),
                name => name.to_owned(),
            },
            "tuple" => match &each(inner)?[..] {
                [one] => format!("({one},)"),
                all => format!("({})", all.join(", ")),
            },
            "slice" => format!("[{}]", self.ty(inner)?),
            "array" => format!("[{}; {}]", self.ty(&inner["type"])?, text(&inner["len"])),
            "impl_trait" => format!("impl {}", self.bounds(inner)?),
            "borrowed_ref" => {
                let lifetime = inner["lifetime"].as_str().map(|name| format!("{name} "));
                let mutable = if inner["is_mutable"] == true { "mut " } else { "" };
                let to = self.ty(&inner["type"])?;
                let to = if to.contains(" + ") && (to.starts_with("dyn ") || to.starts_with("impl ")) {
                    format!("({to})")
                } else {
                    to
                };
                format!("&{}{mutable}{to}", lifetime.unwrap_or_default())
            }
            "dyn_trait" => {
                let traits = list(&inner["traits"])
                    .map(|one| Some(self.binder(&one["generic_params"]) + &self.resolved(&one["trait"])?));
                let mut all = traits.collect::<Option<Vec<_>>>()?;
                all.extend(inner["lifetime"].as_str().map(str::to_owned));
                format!("dyn {}", all.join(" + "))
            }
            "qualified_path" => {
                let of = self.ty(&inner["self_type"])?;
                let name = text(&inner["name"]);
                match &inner["trait"] {
                    Value::Null => format!("{of}::{name}"),
                    // rustdoc leaves out the argument of this trait.
                    from if self.resolved(from)? == "tower::Service" => format!("{of}::{name}"),
                    from => format!("<{of} as {}>::{name}", self.resolved(from)?),
                }
            }
            "function_pointer" => {
                let inputs = list(&inner["sig"]["inputs"]).map(|one| self.ty(&one[1]));
                let inputs = inputs.collect::<Option<Vec<_>>>()?.join(", ");
                format!("fn({inputs}){}", self.returned(&inner["sig"]["output"])?)
            }
            _ => return None,
        })
    }

    fn binder(&self, params: &Value) -> String {
        let names = joined(list(params).map(|one| text(&one["name"]).to_owned()), ", ");
        if names.is_empty() { names } else { format!("for<{names}> ") }
    }

    fn bounds(&self, bounds: &Value) -> Option<String> {
        let each = list(bounds).map(|bound| {
            if let Some(lifetime) = bound.get("outlives") {
                return Some(text(lifetime).to_owned());
            }
            if let Some(used) = bound.get("use") {
                let names = list(used).map(|one| {
                    one.as_str().map_or_else(
                        || {
                            let named = one.as_object().and_then(|one| one.values().next());
                            text(named.unwrap_or(&Value::Null)).to_owned()
                        },
                        str::to_owned,
                    )
                });
                return Some(format!("use<{}>", joined(names, ", ")));
            }
            let bound = &bound["trait_bound"];
            let maybe = if bound["modifier"] == "maybe" { "?" } else { "" };
            Some(format!("{maybe}{}{}", self.binder(&bound["generic_params"]), self.resolved(&bound["trait"])?))
        });
        each.collect::<Option<Vec<_>>>().map(|all| all.join(" + "))
    }

    fn generics(&self, generics: &Value) -> Option<Generics> {
        let (mut params, mut wheres) = Generics::default();
        for param in list(&generics["params"]) {
            let (name, kind) = (text(&param["name"]), &param["kind"]);
            if kind["type"]["is_synthetic"] == true {
                continue;
            }
            params.push(match (kind.get("type"), kind.get("const")) {
                (Some(ty), _) => format!("{name}: {}", self.bounds(&ty["bounds"])?),
                (_, Some(of)) => format!("const {name}: {}", self.ty(&of["type"])?),
                _ => name.to_owned(),
            });
        }
        for one in list(&generics["where_predicates"]) {
            if let Some(bound) = one.get("bound_predicate") {
                let (of, binder) = (self.ty(&bound["type"])?, self.binder(&bound["generic_params"]));
                wheres.push(format!("{binder}{of}: {}", self.bounds(&bound["bounds"])?));
            }
        }
        Some((params, wheres))
    }

    /// Adds a function that is compiled and never called.
    fn add(&mut self, (params, wheres): Generics, signature: &str, body: &str) {
        let params = if params.is_empty() { params.concat() } else { format!("<{}>", params.join(", ")) };
        let wheres = if wheres.is_empty() { wheres.concat() } else { format!(" where {}", wheres.join(", ")) };
        let line = format!("{params}{signature}{wheres} {{ {body} }}");
        self.lines.insert((body.ends_with(".await"), line));
    }

    /// Calls a function with what it takes, and returns what it returns. `me` is what `Self` stands for.
    fn call(&mut self, callee: &str, outer: &Generics, me: &str, item: &Value) -> Option<()> {
        let function = kind(item).1;
        let own = self.generics(&function["generics"])?;
        let mut params = [&outer.0[..], &own.0].concat();
        params.sort_by_key(|param| !param.starts_with('\''));
        let wheres = [&outer.1[..], &own.1].concat();
        let wheres: Vec<_> = wheres.iter().map(|one| replace_self(one, me)).collect();
        let inputs = list(&function["sig"]["inputs"]).enumerate();
        let inputs = inputs.map(|(nth, one)| Some(format!("a{nth}: {}", self.ty(&one[1])?)));
        let inputs = inputs.collect::<Option<Vec<_>>>()?;
        let names = joined((0..inputs.len()).map(|nth| format!("a{nth}")), ", ");
        let types = turbofish(&own.0, &inputs);
        let wait = if function["header"]["is_async"] == true {
            self.future_is_send(
                (params.clone(), wheres.clone()),
                &replace_self(&inputs.join(", "), me),
                &format!("{callee}{types}({names})"),
            );
            ".await"
        } else {
            ""
        };
        // What it returns may have no name, and can be used all the same.
        let (output, end) = match self.returned(&function["sig"]["output"]) {
            Some(output) => (output, ""),
            None => (String::new(), ";"),
        };
        let mut signature = format!("({}){output}", inputs.join(", "));
        // What a method lends is of the object, and a function has to say so.
        let by = &function["sig"]["inputs"][0];
        let lends = by[0] == "self" && by[1]["borrowed_ref"]["lifetime"].is_null();
        if lends && lasting(&output, "") != output {
            let first = signature.replacen('&', "&'me ", 1);
            let (taken, _) = first.split_at(first.len() - output.len());
            signature = taken.to_owned() + &lasting(&output, "'me");
            params.insert(0, "'me".to_owned());
        }
        let signature = replace_self(&signature, me);
        self.add((params, wheres), &signature, &format!("{callee}{types}({names}){end}{wait}"));
        Some(())
    }

    /// Requires the future of `call` to be `Send`, so that a task can await it. A future holds its arguments, so the
    /// types that a caller chooses are taken to be `Send` and `Sync`. A state machine gets no such bounds.
    fn future_is_send(&mut self, generics: Generics, inputs: &str, call: &str) {
        let (params, mut wheres) = generics;
        for (name, bounds) in params.iter().filter_map(|param| param.split_once(':')) {
            let command = format!("<{name} as c::StateMachine>::Command");
            if inputs.contains(&format!("&{command}")) {
                wheres.push(format!("{command}: Sync"));
            }
            if !bounds.contains("c::StateMachine") {
                wheres.push(format!("{name}: Send + Sync"));
            }
        }
        let inputs = inputs.replace("impl ", "impl Send + Sync + ");
        let body = format!("let _: &dyn Send = &{call};");
        self.add((params, wheres), &format!("({inputs})"), &body);
    }

    /// Constructs a struct or variant, or uses its public fields if it is `open` or has others. Returns a pattern.
    fn shape(&mut self, at: (&str, &str), generics: &Generics, shape: &Value, open: bool) -> Option<String> {
        let (path, of) = at;
        let fields = |ids| {
            let field = |id: &Value| {
                let field = self.item(id);
                Some((text(&field["name"]).to_owned(), self.ty(kind(field).1)?))
            };
            list(ids).map(field).collect::<Option<Vec<_>>>()
        };
        let each = |fields: &[(String, String)], form: &dyn Fn(&str, &str) -> String| {
            joined(fields.iter().map(|(name, ty)| form(name, ty)), ", ")
        };
        let (given, made, pattern) = if shape == "plain" || shape == "unit" {
            (String::new(), path.to_owned(), path.to_owned())
        } else if let Some(tuple) = shape.get("tuple") {
            // A private field stands as null: then no program makes one or takes it apart.
            if list(tuple).any(Value::is_null) {
                return Some("_".to_owned());
            }
            let fields = fields(tuple)?;
            let names = format!("{path}({})", each(&fields, &|name, _| format!("a{name}")));
            (each(&fields, &|name, ty| format!("a{name}: {ty}")), names.clone(), names)
        } else {
            let shape = shape.get("plain").or(shape.get("struct"))?;
            let fields = fields(&shape["fields"])?;
            if open || shape["has_stripped_fields"] == true {
                for (name, ty) in &fields {
                    let body = format!("let _: &{ty} = &it.{name};");
                    self.add(generics.clone(), &format!("(it: &{of})"), &body);
                }
                return Some(format!("{path} {{ .. }}"));
            }
            let names = format!("{path} {{ {} }}", each(&fields, &|name, _| name.to_owned()));
            (each(&fields, &|name, ty| format!("{name}: {ty}")), names.clone(), names)
        };
        self.add(generics.clone(), &format!("({given}) -> {of}"), &made);
        Some(pattern)
    }

    /// Uses an item by its path.
    fn public(&mut self, item: &Value, path: &str) -> Option<()> {
        let (what, inner) = kind(item);
        let open = item["attrs"].to_string().contains("non_exhaustive");
        let params = list(&inner["generics"]["params"]).map(|one| text(&one["name"]).to_owned());
        let params = joined(params, ", ");
        let of = if params.is_empty() { path.to_owned() } else { format!("{path}<{params}>") };
        let generics = self.generics(&inner["generics"])?;
        match what {
            "function" => return self.call(path, &Generics::default(), "", item),
            "constant" | "static" => {
                let ty = lasting(&self.ty(&inner["type"])?, "'static");
                self.add(generics, &format!("() -> {ty}"), path);
            }
            "type_alias" => {
                let to = self.ty(&inner["type"])?;
                self.add(generics, &format!("(it: Box<{of}>) -> Box<{to}>"), "it");
            }
            "struct" => {
                self.shape((path, &of), &generics, &inner["kind"], open)?;
            }
            "enum" => {
                let mut arms = Vec::new();
                for id in list(&inner["variants"]) {
                    let variant = self.item(id);
                    let path = format!("{path}::{}", text(&variant["name"]));
                    let pattern = self.shape((&path, &of), &generics, &kind(variant).1["kind"], false)?;
                    arms.push(format!("{pattern} => {{}}"));
                }
                arms.extend(open.then(|| "_ => {}".to_owned()));
                let body = format!("match it {{ {} }}", arms.join(", "));
                self.add(generics, &format!("(it: &{of})"), &body);
            }
            "trait" => {
                let mut generics = generics;
                generics.0.push(format!("Me: {of}"));
                for id in list(&inner["items"]) {
                    let item = self.item(id);
                    let callee = format!("<Me as {of}>::{}", text(&item["name"]));
                    self.member(&callee, &generics, "Me", item);
                }
            }
            _ => {}
        }
        Some(())
    }

    /// Uses a function or constant of a type or trait.
    fn member(&mut self, callee: &str, outer: &Generics, me: &str, item: &Value) {
        let done = match kind(item) {
            ("function", _) => self.call(callee, outer, me, item),
            ("assoc_const", constant) => self.ty(&constant["type"]).and_then(|ty| {
                let ty = lasting(&replace_self(&ty, me), "'static");
                self.add(outer.clone(), &format!("() -> {ty}"), callee);
                Some(())
            }),
            _ => Some(()),
        };
        if done.is_none() {
            eprintln!("left out: {callee}");
        }
    }

    /// Uses what an `impl` brings, or notes which trait the type has.
    fn implemented(&mut self, inner: &Value) -> Option<()> {
        let of = self.ty(&inner["for"])?;
        if is_of_a_service(&of) {
            return None;
        }
        let mut generics = self.generics(&inner["generics"])?;
        if inner["trait"].is_null() {
            for id in list(&inner["items"]) {
                let item = self.item(id);
                let callee = format!("<{of}>::{}", text(&item["name"]));
                self.member(&callee, &generics, &of, item);
            }
            return Some(());
        }
        let mut bound = replace_self(&self.resolved(&inner["trait"])?, &of);
        let lasts = lasting(&bound, "'any");
        if lasts != bound {
            bound = format!("for<'any> {lasts}");
        }
        let name = text(&inner["trait"]["path"]).rsplit("::").next().unwrap_or_default();
        if UNNAMED.contains(&name) || inner["is_negative"] == true {
            return Some(());
        }
        if generics.0.is_empty() {
            // Nothing is left open that it could depend on.
            generics.1.clear();
        }
        if inner["is_synthetic"] == true {
            // The implementations that the compiler makes leave out what the type itself demands.
            let own = kind(self.item(&inner["for"]["resolved_path"]["id"])).1;
            let own = self.generics(&own["generics"])?;
            generics = (own.0, [own.1, generics.1].concat());
        }
        self.traits.entry((of, generics)).or_default().insert(bound);
        Some(())
    }

    fn program(mut self) -> String {
        let mut uses = BTreeSet::new();
        for (id, paths) in self.paths.clone() {
            let id = id.parse::<u64>().map_or(Value::Null, Value::from);
            let Some(path) = self.path(&id).map(str::to_owned) else {
                continue;
            };
            if is_of_a_service(&path) {
                uses.extend(paths);
                continue;
            }
            uses.extend(paths.into_iter().filter(|other| *other != path));
            if self.public(self.item(&id), &path).is_none() {
                eprintln!("left out: {path}");
            }
        }
        let items = self.docs["index"].as_object().into_iter().flatten();
        for (_, item) in items.filter(|(_, item)| kind(item).0 == "impl") {
            if kind(item).1["blanket_impl"].is_null() {
                self.implemented(kind(item).1);
            }
        }
        for ((of, generics), traits) in std::mem::take(&mut self.traits) {
            let traits = joined(traits, " + ");
            self.add(generics, &format!("(it: {of}) -> impl {traits}"), "it");
        }
        let mut out = String::new();
        for other in uses {
            let feature = if other.starts_with("c::sim") { SIM } else { "" };
            let _ = writeln!(out, "{feature}use {other} as _;");
        }
        // No line depends on another, so the lists of two releases can be merged.
        for (waits, line) in &self.lines {
            let feature = if line.contains("c::sim::") { SIM } else { "" };
            let waits = if *waits { "async " } else { "" };
            let _ = writeln!(out, "{feature}const _: () = {{ {waits}fn f{line} }};");
        }
        out
    }
}

/// Whether an item is a generated client or server. Their methods follow from the descriptors,
/// which `proto.rs` compares.
fn is_of_a_service(path: &str) -> bool {
    path.starts_with("c::proto::") && (path.contains("_client::") || path.contains("_server::"))
}

/// The type parameters of a call, if no argument names any of them, so that the compiler may not infer them.
fn turbofish(params: &[String], inputs: &[String]) -> String {
    let names = params.iter().filter_map(|param| param.split_once(':'));
    let names: Vec<_> = names.map(|(name, _)| name).collect();
    // An associated type does not tell whose it is.
    let inputs = inputs.iter().filter(|input| !input.contains(" as "));
    let mut words = inputs.flat_map(|input| input.split(|c: char| !c.is_alphanumeric()));
    if names.is_empty() || words.any(|word| names.contains(&word)) {
        String::new()
    } else {
        format!("::<{}>", names.join(", "))
    }
}

/// A type whose references last as long as said, unless they say it themselves.
fn lasting(ty: &str, lifetime: &str) -> String {
    let mut parts = ty.replace("'_", lifetime).split('&').map(str::to_owned).collect::<Vec<_>>();
    for part in parts.iter_mut().skip(1).filter(|part| !part.starts_with('\'')) {
        part.insert_str(0, &format!("{lifetime} "));
    }
    parts.join("&")
}

/// `Self` as a word, by the type that it stands for.
fn replace_self(text: &str, me: &str) -> String {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut parts = text.split("Self");
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let whole = !out.ends_with(is_word) && !part.starts_with(is_word);
        out += if whole { me } else { "Self" };
        out += part;
    }
    out
}
