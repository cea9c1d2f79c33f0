// Package openpb has the messages that are generated with the open API.
package openpb

// MarshalText implements encoding.TextMarshaler. Applications add such methods to generated
// enums, and the codec must still treat a zero enum without presence as unset.
func (c Color) MarshalText() ([]byte, error) { return []byte(c.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (c *Color) UnmarshalText(text []byte) error {
	*c = Color(Color_value[string(text)])
	return nil
}
