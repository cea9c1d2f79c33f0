package groupcache

// ShutdownDefaultRegistry stops the goroutines and nodes of the default
// registry.
func ShutdownDefaultRegistry() { defaultRegistry.shutdown() }
