package prefetch

import "testing"

func TestNoAddressFaults(t *testing.T) {
	for _, address := range []uintptr{0, 1, 1 << 31, ^uintptr(0)} {
		ToRead(address)
		After(address)
	}
}
