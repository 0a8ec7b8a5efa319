//! `#[derive(Stored)]`, documented and tested in `skep_model::stored`.

use proc_macro2::TokenStream;
use quote::quote;
use syn::{Data, DeriveInput, Error, Fields, Ident};

/// Implements `Stored`; for a struct also `Serialize` and `Deserialize`.
#[proc_macro_derive(Stored, attributes(stored))]
pub fn stored(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let DeriveInput { ident, data, .. } = syn::parse_macro_input!(input);
    let code = match data {
        Data::Struct(data) => serialized_fields(&data.fields).map(|fields| derive_for_struct(&ident, &fields)),
        Data::Enum(_) => Ok(derive_for_enum(&ident)),
        Data::Union(_) => Err(Error::new(ident.span(), "a union cannot be stored")),
    };
    code.unwrap_or_else(Error::into_compile_error).into()
}

struct SerializedField {
    name: Ident,
    sparse: bool,
}

/// Lists the struct's fields that are serialized under their own name.
fn serialized_fields(all: &Fields) -> syn::Result<Vec<SerializedField>> {
    let mut found = Vec::new();
    for field in all {
        let name = field.ident.clone().ok_or_else(|| Error::new_spanned(field, "stored fields have names"))?;
        let option = field.attrs.iter().find(|attribute| attribute.path().is_ident("stored"));
        match option.map(syn::Attribute::parse_args::<Ident>).transpose()? {
            None if name == "unknown" => {}
            None => found.push(SerializedField { name, sparse: false }),
            Some(option) if option == "sparse" => found.push(SerializedField { name, sparse: true }),
            Some(option) if option == "skip" => {}
            Some(option) => return Err(Error::new(option.span(), "expected `sparse` or `skip`")),
        }
    }
    Ok(found)
}

fn derive_for_enum(name: &Ident) -> TokenStream {
    quote! {
        impl ::skep_model::stored::Stored for #name {
            const HAS_VARIANTS: bool = true;
        }
    }
}

fn derive_for_struct(name: &Ident, fields: &[SerializedField]) -> TokenStream {
    let idents: Vec<&Ident> = fields.iter().map(|field| &field.name).collect();
    let names: Vec<String> = idents.iter().map(ToString::to_string).collect();
    let indices: Vec<usize> = (0..fields.len()).collect();
    let written = fields.iter().zip(&names).map(|(SerializedField { name: ident, sparse }, name)| {
        if *sparse { quote!(self.unknown.should_serialize_field(#name, &self.#ident)) } else { quote!(true) }
    });
    quote! {
        const _: () = {
            use ::skep_model::stored::{Stored, UnknownFields, derive_support};

            impl Stored for #name {
                fn unknown_variant(&self) -> Option<&'static str> {
                    self.unknown.field_with_unknown_variant() #(.or(self.#idents.unknown_variant()))*
                }

                fn forget_unknown(&mut self) {
                    self.unknown = UnknownFields::NONE;
                    #(self.#idents.forget_unknown();)*
                }
            }

            impl ::serde::Serialize for #name {
                fn serialize<S: ::serde::Serializer>(&self, serializer: S) -> ::std::result::Result<S::Ok, S::Error> {
                    let written = [#(#written),*];
                    let mut writer = derive_support::StructSerializer::new(serializer, &written, &self.unknown)?;
                    #(if written[#indices] { writer.field(#names, &self.#idents)?; })*
                    writer.end()
                }
            }

            impl derive_support::DeserializeFields for #name {
                const NAMES: &'static [&'static str] = &[#(#names),*];

                fn read<'de, A: ::serde::de::MapAccess<'de>>(
                    &mut self,
                    reader: &mut derive_support::StructDeserializer<A>,
                ) -> ::std::result::Result<(), A::Error> {
                    loop {
                        match reader.next_known_field(&mut self.unknown)? {
                            #(Some(#indices) => reader.read_field_value(&mut self.#idents, &mut self.unknown),)*
                            _ => return Ok(()),
                        }?;
                    }
                }
            }

            impl<'de> ::serde::Deserialize<'de> for #name {
                fn deserialize<D: ::serde::Deserializer<'de>>(from: D) -> ::std::result::Result<Self, D::Error> {
                    derive_support::deserialize(stringify!(#name), from)
                }
            }
        };
    }
}
