"""Operations that the command line and the lab perform through the transport in `fofoca.transport`."""
