// Package recipes holds the code of docs/RECIPES.md. Each recipe is one file
// that you can copy into your service. The package is a separate module, so
// that peercache does not depend on the libraries that the recipes use:
//
//	go -C examples/recipes test .
package recipes
