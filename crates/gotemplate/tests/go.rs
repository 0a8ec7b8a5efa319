//! Compares results with those of Go's `text/template` (1.26), recorded in `recorded.jsonl`: a template, then the
//! result, or null and the error message.

#![allow(clippy::unwrap_used, reason = "a test's unwrap is its assertion")]

use serde_json::{Value as Json, json};
use skep_gotemplate::{FunctionRegistry, GoStruct, GoStructTypes, RenderLimits, StructField, Template, Value};
use std::sync::Arc;

const SHAPES: &str = "
main.Data Name Cmd:[]text Env:[]text Labels:{}text None:{}text Ports:{}[]main.Port State:*main.Inner
  Data:bytes Any:{}any Sizes:[]int
main.Port HostIP HostPort
main.Inner Running:bool Pid:int Error Ratio:float Wait:duration At:time Health:*main.Health
main.Health Status
";

fn data() -> Value {
    let json = json!({
        "Name": "web", "Cmd": ["sleep", "1000"], "Env": null, "Labels": {"z": "w", "x": "y"}, "None": null,
        "Ports": {"80/tcp": [{"HostIP": "0.0.0.0", "HostPort": "8080"}], "443/tcp": null},
        "State": {
            "Running": true, "Pid": 7, "Error": "", "Ratio": 0.25, "Wait": 90_000_000_000_i64,
            "At": "2026-03-04T15:06:07.5Z", "Health": null,
        },
        "Data": "aGk=", "Any": {"a": 1, "b": null, "c": [true, "x", null], "d": {"e": 2.5}}, "Sizes": [3, 255],
    });
    let Value::Struct(body) = GoStructTypes::parse(SHAPES).json_to_typed_value("main.Data", &json) else {
        panic!("no struct")
    };
    let label = Value::Method(Arc::new(|arguments| match arguments {
        [Value::Text(name)] => Ok(Value::new_string(if &**name == "x" { "y" } else { "" })),
        _ => Err(format!("wrong number of args for Label: want 1 got {}", arguments.len())),
    }));
    let mut fields: Vec<StructField> = body
        .fields
        .iter()
        .map(|field| StructField {
            name: field.name.clone(),
            json: field.json.clone(),
            value: field.value.clone(),
            ..*field
        })
        .collect();
    fields.push(StructField { name: "Label".into(), json: "Label".into(), value: label, sent: false, embedded: false });
    Value::Struct(Arc::new(GoStruct { name: body.name.clone(), fields }))
}

fn render(text: &str, limits: RenderLimits) -> Result<String, String> {
    let template = Template::parse(text, FunctionRegistry::docker_builtins()).map_err(|error| error.to_string())?;
    template.render_with_limits(&data(), limits).map_err(|error| error.to_string())
}

#[test]
fn every_template_ends() {
    let limits = RenderLimits { output_bytes: 10_000, steps: 10_000 };
    for endless in [
        "{{define \"x\"}}{{template \"x\"}}{{end}}{{template \"x\"}}".to_owned(),
        "{{define \"x\"}}{{if 1}}{{template \"x\" .}}{{end}}{{end}}{{template \"x\" .}}".to_owned(),
        "{{range 1000}}{{range 1000}}{{range 1000}}{{end}}{{end}}{{end}}".to_owned(),
        "{{$x := \"ab\"}}{{range 100}}{{$x = print $x $x}}{{end}}".to_owned(),
        "{{printf \"%999999d%999999d\" 1 2}}".to_owned(),
        "{{if 1}}".repeat(100_000),
        format!("{{{{{}", "(".repeat(100_000)),
        format!("{}{}", "{{if 1}}a{{else}}".repeat(70), "{{end}}".repeat(70)),
    ] {
        assert!(render(&endless, limits).is_err(), "{:.80}", endless);
    }
}

proptest::proptest! {
    /// Templates come from command lines and files, so any input must yield a result or an error.
    #[test]
    fn any_template_is_answered(
        text in "\\PC{0,60}",
        pieces in proptest::collection::vec(proptest::sample::select(vec![
            "{{", "}}", ".", ".Name", ".Any", ".State.Wait", " ", "range ", "end", "if ", "else", "json ", "index ", "with ",
            "$x", ":=", "|", "\"a\"", "\"%*[1]d%v\"", "`", "'", "(", ")", "1", "-1", "1e999", "0x", "define ", "template ",
            "{{-", "-}}", "/*", "*/", "printf ", "len ", "slice ", "join ", "truncate ", "split ", "lower", "and ", "or ",
            "not ", "eq ", "lt ", "pad ", "block ", "break", "é", "\\",
        ]), 0..16),
    ) {
        for template in [text, pieces.concat()] {
            let _ = render(&template, RenderLimits { output_bytes: 100_000, steps: 10_000 });
        }
    }
}

#[test]
fn results_are_those_of_go() {
    let data = data();
    let mut wrong = Vec::new();
    for line in include_str!("recorded.jsonl").lines() {
        let recorded: Vec<Json> = serde_json::from_str(line).unwrap();
        let text = recorded[0].as_str().unwrap();
        let got =
            Template::parse(text, FunctionRegistry::docker_builtins()).and_then(|template| template.render(&data));
        let (got, expect) = match (&got, &recorded[1]) {
            (Ok(got), Json::String(expect)) => (got.clone(), expect.as_str()),
            (Err(error), Json::Null) => (error.to_string(), recorded[2].as_str().unwrap()),
            (other, _) => (format!("{other:?}"), line),
        };
        if got != expect {
            wrong.push(format!("{text}\n  skep {got}\n  Go   {expect}"));
        }
    }
    assert!(wrong.is_empty(), "{} differ:\n{}", wrong.len(), wrong.join("\n"));
}
