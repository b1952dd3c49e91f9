//! Loads the client libraries of other storage systems at run time, so that the benches build without them.

/// Declares a struct with the listed functions of a shared library, and a function `load` that fills it.
macro_rules! shared_library {
    (struct $name:ident = $file:literal { $(fn $function:ident($($argument:ty),*) $(-> $result:ty)?;)* }) => {
        struct $name {
            $($function: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        impl $name {
            fn load() -> Result<$name, libloading::Error> {
                // SAFETY: The signatures are those of the library's header. The library is never unloaded, so the
                // functions stay valid.
                unsafe {
                    let library = std::mem::ManuallyDrop::new(libloading::Library::new($file)?);
                    Ok($name {
                        $($function: *library.get(stringify!($function).as_bytes())?,)*
                    })
                }
            }
        }
    };
}

pub(super) use shared_library;
