//! The table as an OpenAPI document.

use serde_json::{Map, Value, json};

use super::{Field, Kind, Operation, Schema, Version, operations};

/// The answer of `/openapi/v3`: OpenAPI 3.0.3 for all versions. `release` is the Slurm release to name, as `24.11.5`.
pub fn openapi(release: &str) -> Value {
    let (mut paths, mut schemas) = (Map::new(), Map::new());
    for version in Version::ALL {
        let mut writer = Writer { version, schemas: &mut schemas };
        for one in operations(version) {
            let path = paths.entry(format!("/{}/{version}/{}", one.root, one.path)).or_insert_with(|| json!({}));
            if let Value::Object(methods) = path {
                methods.insert(one.method.to_ascii_lowercase(), writer.operation(one));
            }
        }
    }
    let header = |name| json!({"type": "apiKey", "in": "header", "name": name});
    let mut document = json!({
        "openapi": "3.0.3",
        "info": {"title": "Slurm REST API", "version": format!("Slurm-{release}&openapi/slurmctld&openapi/slurmdbd")},
        "servers": [{"url": "/"}],
        "security": [{"user": [], "token": []}, {"token": []}, {"bearerAuth": []}, {}],
        "components": {
            "securitySchemes": {
                "user": header("X-SLURM-USER-NAME"),
                "token": header("X-SLURM-USER-TOKEN"),
                "bearerAuth": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT"},
            },
        },
    });
    // `json!` would copy these two.
    document["paths"] = paths.into();
    document["components"]["schemas"] = schemas.into();
    document
}

/// Describes operations of one version, and collects the schemas that they use.
struct Writer<'a> {
    version: Version,
    schemas: &'a mut Map<String, Value>,
}

impl Writer<'_> {
    fn operation(&mut self, one: &Operation) -> Value {
        let version = self.version;
        let text = json!({"type": "string"});
        let parameter =
            |name: &str, place| json!({"name": name, "in": place, "required": place == "path", "schema": text});
        let query = one.query.iter().filter(|(_, versions)| versions.contains(&version));
        let query = query.map(|(name, _)| parameter(name, "query"));
        let answer = self.content(&one.answer);
        let mut operation = json!({
            "operationId": format!("{}_v00{}_{}", one.root, version.0, one.name),
            "tags": [one.root],
            "parameters": one.parameters().map(|name| parameter(name, "path")).chain(query).collect::<Value>(),
            "responses": {
                "200": {"description": "Success", "content": answer},
                "default": {"description": "Failure, with the reasons in `errors`", "content": answer},
            },
        });
        if let Some(body) = &one.body {
            operation["requestBody"] = json!({"content": self.content(body)});
        }
        operation
    }

    fn content(&mut self, schema: &Schema) -> Value {
        json!({"application/json": {"schema": self.reference(schema)}})
    }

    fn reference(&mut self, schema: &Schema) -> Value {
        let name = format!("{}_{}", self.version, schema.name);
        let reference = json!({"$ref": format!("#/components/schemas/{name}")});
        if !self.schemas.contains_key(&name) {
            let object = self.object(&schema.fields);
            self.schemas.insert(name, object);
        }
        reference
    }

    fn object(&mut self, fields: &[Field]) -> Value {
        let version = self.version;
        let present = fields.iter().filter(|field| field.versions.contains(&version));
        let properties: Map<_, _> = present.map(|field| (field.name.to_owned(), self.kind(&field.kind))).collect();
        json!({"type": "object", "properties": properties})
    }

    fn kind(&mut self, kind: &Kind) -> Value {
        match kind {
            Kind::Text => json!({"type": "string"}),
            Kind::Bool => json!({"type": "boolean"}),
            Kind::Int32 | Kind::Capped => json!({"type": "integer", "format": "int32"}),
            Kind::Int64 => json!({"type": "integer", "format": "int64"}),
            Kind::Real => json!({"type": "number", "format": "double"}),
            Kind::Any => json!({}),
            Kind::Free => json!({"type": "object"}),
            Kind::CrWords | Kind::BindingWords => json!({"type": "array", "items": {"type": "string"}}),
            Kind::List(item) => json!({"type": "array", "items": self.kind(item)}),
            Kind::Inline(fields) => self.object(fields),
            Kind::Named(schema) => self.reference(schema),
            Kind::OrNull(inner) => {
                let mut described = self.kind(inner);
                // `nullable` has no effect beside a reference, so it goes into the schema that is referred to.
                let target = match &**inner {
                    Kind::Named(schema) => self.schemas.get_mut(&format!("{}_{}", self.version, schema.name)),
                    _ => Some(&mut described),
                };
                if let Some(target) = target {
                    target["nullable"] = true.into();
                }
                described
            }
        }
    }
}
