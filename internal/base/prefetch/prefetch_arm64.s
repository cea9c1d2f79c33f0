#include "textflag.h"

// func ToRead(address uintptr)
TEXT ·ToRead(SB), NOSPLIT, $0-8
	MOVD address+0(FP), R0
	PRFM (R0), PLDL1KEEP
	RET

// func After(address uintptr)
TEXT ·After(SB), NOSPLIT, $0-8
	MOVD address+0(FP), R0
	PRFM 64(R0), PLDL1KEEP
	PRFM 128(R0), PLDL1KEEP
	PRFM 192(R0), PLDL1KEEP
	RET
